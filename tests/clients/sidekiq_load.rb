# A job for `sidekiq -r`. Run by itself, it hands in one for each number that it reads, and says whether that was acknowledged.
require_relative "sidekiq"

if __FILE__ == $PROGRAM_NAME
  $stdout.sync = true
  $stdin.each_line do |line|
    Note.perform_async(line.to_i)
    puts "ok"
  rescue Redis::BaseError
    puts "failed"
  end
end
