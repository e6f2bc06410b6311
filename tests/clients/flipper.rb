# Flipper with flipper-redis. The arguments are the URLs of nodes: what is set through one must show
# through all at once, so nothing here waits.
require "flipper"
require "flipper/adapters/redis"

NODES = ARGV.map { |url| Flipper.new(Flipper::Adapters::Redis.new(Redis.new(url: url))) }
USERS = (0...100).map { |number| Flipper::Actor.new("User;#{number}") }
Flipper.register(:staff) { |actor| USERS.first(3).map(&:flipper_id).include?(actor.flipper_id) }

def check(what, want)
  NODES.each_with_index do |flipper, index|
    got = yield flipper
    got == want || abort("#{what}, through node #{index}: got #{got.inspect}, want #{want.inspect}")
  end
end

def users_with(feature) = USERS.select { |user| feature.enabled?(user) }.map(&:flipper_id)

# Flipper in memory says which actors a percentage takes in, and what get_all answers.
memory = Flipper.new(Flipper::Adapters::Memory.new)

NODES.each do |writer|
  both = [writer, memory]

  both.each { |flipper| flipper.enable(:search) }
  check("boolean", true) { |flipper| flipper.enabled?(:search) }
  writer.disable(:search)
  check("boolean, disabled", false) { |flipper| flipper.enabled?(:search) }
  writer.enable(:search)

  both.product([7, 8]) { |flipper, number| flipper.enable_actor(:beta, USERS[number]) }
  check("actors", %w[User;7 User;8]) { |flipper| users_with(flipper[:beta]) }
  both.each { |flipper| flipper.disable_actor(:beta, USERS[7]) }
  check("actors, one disabled", %w[User;8]) { |flipper| users_with(flipper[:beta]) }

  both.each { |flipper| flipper.enable_group(:admin, :staff) }
  check("group", %w[User;0 User;1 User;2]) { |flipper| users_with(flipper[:admin]) }

  both.each { |flipper| flipper.enable_percentage_of_actors(:rollout, 30) }
  check("percentage of actors", [30, users_with(memory[:rollout])]) do |flipper|
    [flipper[:rollout].percentage_of_actors_value, users_with(flipper[:rollout])]
  end

  both.each { |flipper| flipper.enable_percentage_of_time(:logging, 12.5) }
  check("percentage of time", 12.5) { |flipper| flipper[:logging].percentage_of_time_value }

  check("get_all", memory.adapter.get_all) { |flipper| flipper.adapter.get_all }

  both.each { |flipper| flipper.remove(:beta) }
  check("features, one removed", %w[admin logging rollout search]) { |flipper| flipper.features.map(&:key).sort }
  check("gates of the removed feature", :off) { |flipper| flipper[:beta].state }

  both.each { |flipper| flipper.features.each(&:remove) }
  check("get_all, all removed", {}) { |flipper| flipper.adapter.get_all }
end
puts "ok"
