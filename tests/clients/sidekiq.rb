# Jobs for `sidekiq -r`. With the URLs of nodes as arguments it hands in 12 of them, and waits until all are done.
require "sidekiq"
require "sidekiq/api"

Redis.silence_deprecations = true
Sidekiq.options[:poll_interval_average] = 0.2

class Note
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.rpush("done", number) }
  end
end

class Hopeless
  include Sidekiq::Worker
  sidekiq_options retry: 0

  def perform = raise("on purpose")
end

if __FILE__ == $PROGRAM_NAME
  Sidekiq.redis = { url: ARGV[0] }
  pools = ARGV.map { |url| Sidekiq::RedisConnection.create(url: url) }
  sleep 0.05 until Sidekiq::ProcessSet.new.size == 3
  10.times { |number| Sidekiq::Client.via(pools[number % 3]) { Note.perform_async(number) } }
  Note.perform_bulk([[10]])
  Note.perform_in(0.5, 11)
  Hopeless.perform_async
  sleep 0.05 until Sidekiq::DeadSet.new.size == 1 && Sidekiq::ScheduledSet.new.size + Sidekiq::Queue.new.size == 0
end
