# Sidekiq's side of benches/cloud.py, whose `run_jobs` explains the settings. A worker under `sidekiq -r`, and the producers by itself.
require "json"
require "sidekiq"

SETTINGS = JSON.parse(ENV.fetch("SETTINGS"), symbolize_names: true)
WAITS = SETTINGS[:waits].map(&:split)
Redis.silence_deprecations = true
# The default logs two lines for each job, to the standard output.
Sidekiq.logger = Sidekiq::Logger.new($stderr, level: :warn)
$stdout.sync = true

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

class Note
  include Sidekiq::Worker

  def perform(number, added, payload)
    started = now
    raise "job #{number} has the wrong payload" if payload != SETTINGS[:payload]

    STARTS.syswrite("#{number} #{added} #{started}\n")
  end
end

# Sidekiq has no setting for waits. They go in one piece with the push or the pop, which costs the peer least.
module WaitingPush
  def atomic_push(pipeline, payloads)
    super
    WAITS.each { |wait| pipeline.call(*wait) }
  end
end

module WaitingPop
  def retrieve_work
    # Valkey's waits overlook a pop that was blocked, unless a write follows it.
    commands = [["BRPOP", *queues_cmd], %w[INCR pops], *WAITS]
    work, = Sidekiq.redis { |redis| redis.pipelined { |pipeline| commands.each { |command| pipeline.call(*command) } } }
    Sidekiq::BasicFetch::UnitOfWork.new(*work) if work
  end
end

def work
  require "sidekiq/fetch"
  Sidekiq::BasicFetch.prepend(WaitingPop) if WAITS.any?
  Sidekiq.redis = { url: SETTINGS[:urls].first }
  Sidekiq.error_handlers << ->(*) { exit!(1) }
  Sidekiq.on(:startup) { puts "ready" }
end

def produce
  Sidekiq::Client.prepend(WaitingPush) if WAITS.any?
  Thread.abort_on_exception = true
  count, lock, ending = 0, Mutex.new, now + SETTINGS[:seconds]
  clients = SETTINGS[:urls].map { |url| Sidekiq::Client.new(Sidekiq::RedisConnection.create(url: url, size: SETTINGS[:concurrency])) }
  threads = Array.new(SETTINGS[:concurrency]) do |first|
    Thread.new do
      clients.rotate(first).cycle do |client|
        break if now >= ending

        number = lock.synchronize { count += 1 }
        client.push("class" => Note, "queue" => SETTINGS[:name], "args" => [number, now, SETTINGS[:payload]])
        sleep SETTINGS[:pause] * (0.5 + rand) if SETTINGS[:pause].positive?
      end
    end
  end
  threads.each(&:join)
  puts count
end

if Sidekiq.server?
  STARTS = File.open(SETTINGS[:starts], "a")
  work
else
  produce
end
