#!/usr/bin/env bash
# Small collections on a three-node dev cluster, beside one redis-server with `appendfsync always`, in turns. 64 clients, 10,000 keys.
# Each round runs all rows, after one that makes the keys. Prints the medians of ROUNDS, and of each round's ratios.
#
#   cargo build --release && benches/collections.sh
#
# Needs redis-server and redis-benchmark. ROUNDS, REQUESTS and BINARY may be set.
set -euo pipefail
cd "$(dirname "$0")/.."
# Decimal points, whatever the locale.
export LC_ALL=C

rounds=${ROUNDS:-3} requests=${REQUESTS:-30000} binary=${BINARY:-target/release/outrigger}
dir=$(mktemp -d "${TMPDIR:-/tmp}/og-collections.XXXX")
pids=()
trap 'kill "${pids[@]}" 2> /dev/null; wait 2> /dev/null; rm -rf "$dir"' EXIT

"$binary" dev --nodes 3 --dir "$dir" > /dev/null 2>&1 &
pids+=($!)
ours=$dir/a/outrigger.sock
is_ready() { [ "$(redis-cli -s "$1" HSET ready f v 2>&1)" = 0 ]; }
wait_for() { for _ in $(seq 300); do is_ready "$1" && return; sleep 0.1; done; echo "nothing serves at $1" >&2; exit 1; }
wait_for "$ours"
redis-server --port 0 --unixsocket "$dir/redis.sock" --dir "$dir" --save '' --appendonly yes --appendfsync always > /dev/null &
pids+=($!)
wait_for "$dir/redis.sock"

rate() { # socket clients requests command...
  local login=()
  if [ "$1" = "$ours" ]; then login=(--user default~local -a any); fi
  redis-benchmark -s "$1" "${login[@]}" -c "$2" -n "$3" -r 10000 --csv "${@:4}" 2> /dev/null | tail -1 | tr -d '"' | cut -d, -f2
}
on_all_nodes() { # command...: requests a second, until the last node's clients are done
  local began=$EPOCHREALTIME node writers=()
  for node in a b c; do
    rate "$dir/$node/outrigger.sock" 21 $((requests / 3)) "$@" > /dev/null &
    writers+=($!)
  done
  wait "${writers[@]}"
  awk -v count="$requests" -v began="$began" -v now="$EPOCHREALTIME" 'BEGIN { print count / (now - began) }'
}
row() { # title one|all command...: notes its rate, Redis' and that of this round's SET
  local figure
  if [ "$2" = all ]; then figure=$(on_all_nodes "${@:3}"); else figure=$(rate "$ours" 64 "$requests" "${@:3}"); fi
  if [ "$1" = SET ]; then set_rate=$figure; fi
  printf '%s\t%s\t%s\t%s\n' "$1" "$figure" "$(rate "$dir/redis.sock" 64 "$requests" "${@:3}")" "$set_rate"
}
round() {
  # Rows reach their files seconds later. So SET too comes after other writes, and runs beside that work.
  rate "$ours" 64 "$requests" SET before:__rand_int__ value > /dev/null
  row SET one SET k:__rand_int__ value
  row HSET one HSET h:__rand_int__ field value:__rand_int__
  row LPUSH one LPUSH l:__rand_int__ value
  row SADD one SADD s:__rand_int__ member:__rand_int__
  row ZADD one ZADD z:__rand_int__ 1 member:__rand_int__
  row 'HINCRBY, one key' one HINCRBY hot field 1
  row 'HINCRBY, one key, three nodes' all HINCRBY hot field 1
  row HGET one HGET h:__rand_int__ field
  row LRANGE one LRANGE l:__rand_int__ 0 4
}
median() { # title column [column to divide by]
  awk -F '\t' -v title="$1" -v of="$2" -v by="${3:-0}" '$1 == title { print $of / (by ? $by : 1) }' "$dir/rates" |
    sort -g | awk '{ v[NR] = $1 } END { print v[int((NR + 1) / 2)] }'
}

round | cut -f1 > "$dir/titles"
for _ in $(seq "$rounds"); do round; done > "$dir/rates"
printf '%-32s%10s%10s%10s%10s\n' 'per second' outrigger redis 'x redis' 'x SET'
while read -r title; do
  printf '%-32s%10.0f%10.0f%10.2f%10.2f\n' "$title" "$(median "$title" 2)" "$(median "$title" 3)" "$(median "$title" 2 3)" "$(median "$title" 2 4)"
done < "$dir/titles"
