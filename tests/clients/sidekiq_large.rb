# A job for `sidekiq -r` that fails once, and so grows by its error. With a URL and a size it hands in one of about that size, and waits.
require "sidekiq"

Redis.silence_deprecations = true
Sidekiq.options[:poll_interval_average] = 0.2
Sidekiq.redis = { url: __FILE__ == $PROGRAM_NAME ? ARGV[0] : ENV["REDIS_URL"], network_timeout: 60 }
# It would log the whole job.
Sidekiq.error_handlers.clear

class Large
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(_text)
    raise "on purpose " * 500 if Sidekiq.redis { |redis| redis.incr("runs") } == 1
  end
end

if __FILE__ == $PROGRAM_NAME
  Large.perform_async("x" * (ARGV[1].to_i - 300))
  sleep 0.05 until Sidekiq.redis { |redis| redis.get("runs") } == "2"
end
