# With a node's name as its argument, a worker of Resque at REDIS_URL. With the URLs of the nodes a, b and c as arguments
# it hands in 12 jobs and three that fail, and checks what becomes of them.
require "resque"

NODES = %w[a b c].freeze
PATIENCE_SECONDS = 60

class Note
  @queue = :jobs

  def self.perform(number) = Resque.redis.redis.rpush("done", number)
end

class Hopeless
  def self.perform(node) = raise("on purpose at #{node}")
end

def check(what, got, want)
  got == want || abort("#{what}: got #{got.inspect}, want #{want.inspect}")
end

def wait_for(what, want)
  now = -> { Process.clock_gettime(Process::CLOCK_MONOTONIC) }
  deadline = now.call + PATIENCE_SECONDS
  sleep 0.05 until (got = yield) == want || now.call > deadline
  check what, got, want
end

def failures = Resque::Failure.all(0, 100)

if ARGV.size == 1
  Resque.redis = ENV.fetch("REDIS_URL")
  # The queue that is its alone makes sure that each worker has a job.
  Resque::Worker.new(ARGV[0], "jobs").work(0.05)
  exit
end

Resque.redis = ARGV[0]
wait_for("workers", NODES) { Resque.workers.map { |worker| worker.queues.first }.sort }

producers = NODES.zip(ARGV).each_with_index.map do |(node, url), index|
  fork do
    Resque.redis = url
    Resque.enqueue_to(node, Hopeless, node)
    index.step(11, 3) { |number| Resque.enqueue(Note, number) }
  end
end
check "producers", producers.map { |pid| Process.wait2(pid).last.success? }, [true] * 3
wait_for("jobs taken", 15) { Resque.info[:processed] }

ARGV.each do |url|
  Resque.redis = url
  check "info", Resque.info.slice(:pending, :processed, :failed, :queues, :workers, :working),
        { pending: 0, processed: 15, failed: 3, queues: 4, workers: 3, working: 0 }
  check "failed list", failures.map { |failure| failure.values_at("queue", "payload", "error") }.sort_by(&:first),
        NODES.map { |node| [node, { "class" => "Hopeless", "args" => [node] }, "on purpose at #{node}"] }
end

# A job that is tried again fails again, and is then the last of the list.
queues = failures.map { |failure| failure["queue"] }
Resque::Failure.requeue(0)
Resque::Failure.remove(0)
wait_for("jobs taken with the retry", 16) { Resque.info[:processed] }
check "failed list after the retry", failures.map { |failure| failure["queue"] }, queues.rotate
