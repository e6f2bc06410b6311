#!/usr/bin/env bash
# What many values that expire at the same moment cost others, on a three-node dev cluster.
#
#   cargo build --release && benches/expiry.sh
#
# Needs curl and redis-benchmark. KEYS, CLIENTS and BINARY may be set. It takes about ten minutes, and with a
# million keys more than an hour.
set -euo pipefail
cd "$(dirname "$0")/.."

keys=${KEYS:-100000} clients=${CLIENTS:-16}
binary=${BINARY:-target/release/outrigger}
dir=$(mktemp -d "${TMPDIR:-/tmp}/og-expiry.XXXX")
"$binary" dev --nodes 3 --dir "$dir/dev" >"$dir/log" 2>&1 &
dev=$!
trap 'kill $dev 2>/dev/null; wait; rm -rf "$dir"' EXIT
socket="$dir/dev/a/outrigger.sock"
for _ in $(seq 300); do
  curl -sf --unix-socket "$socket" http://o/v1/cluster/health >/dev/null && break
  kill -0 $dev || { cat "$dir/log"; exit 1; }
  sleep 0.1
done

count() { # what a counter of all nodes adds up to
  for admin in $(awk '$4 ~ /^http/ { print $4 }' "$dir/log"); do
    curl -sf "${admin}metrics" | awk -v name="$1" '$1 == name { print $2 }'
  done | awk '{ sum += $1 } END { print sum + 0 }'
}
others() { # command: requests per second, and the median and p99 in milliseconds
  redis-benchmark -s "$socket" --user default~local -a any -c "$clients" -r 1000 -n "$2" -t "$1" --precision 2 --csv 2>/dev/null |
    tail -1 | tr -d '"' | cut -d, -f2,5,7 | tr , ' '
}
report() {
  local set get
  set=$(others set 30000) get=$(others get 200000)
  # shellcheck disable=SC2086
  printf '%-34s SET %8.0f/s p50 %6.2f p99 %6.2f ms   GET %8.0f/s p50 %6.2f p99 %6.2f ms\n' "$1" $set $get
}

report 'warming up' >/dev/null
due=$(($(date +%s) + 45 + keys / 4000))
redis-benchmark -s "$socket" -c 64 -P 16 -r 1000000000 -n "$keys" \
  SET session-__rand_int__ 0123456789abcdef0123456789abcdef PXAT "${due}000" >/dev/null
echo "$keys values are written, $((due - $(date +%s))) s before they expire"
report 'nothing expires yet'
report 'nothing expires yet'
while [ "$(date +%s)" -lt "$due" ]; do sleep 0.2; done
began=$(date +%s)
deleted() { count outrigger_expired_values_total; }
for _ in 1 2 3 4 5; do
  report "while they are deleted"
done
echo "$(deleted) were deleted within $(($(date +%s) - began)) s meanwhile"
while [ "$(deleted)" -lt $((keys * 999 / 1000)) ]; do sleep 1; done
echo "all were after $(($(date +%s) - began)) s"
report 'nothing expires any more'
