#!/usr/bin/env bash
# What a large shard costs others whose file is not in memory: one client that writes a few keys, beside 64 that write or read many.
# A loop drops the system's page cache all the while, so this needs root; elsewhere on the machine files get slower, too.
#
#   cargo build --release && sudo benches/cold.sh
#
# Needs curl and redis-benchmark. KEYS and BINARY may be set.
set -euo pipefail
cd "$(dirname "$0")/.."

keys=${KEYS:-500000} binary=${BINARY:-target/release/outrigger}
dir=$(mktemp -d "${TMPDIR:-/tmp}/og-cold.XXXX")
"$binary" dev --nodes 3 --dir "$dir/dev" >"$dir/log" 2>&1 &
pids=($!)
trap 'kill "${pids[@]}" 2>/dev/null; wait; rm -rf "$dir"' EXIT
socket="$dir/dev/a/outrigger.sock"
for _ in $(seq 300); do
  curl -sf --unix-socket "$socket" http://o/v1/cluster/health >/dev/null && break
  kill -0 "${pids[0]}" || { cat "$dir/log"; exit 1; }
  sleep 0.1
done

few() { # the median and the 99th percentile of one client's writes, in ms
  redis-benchmark -s "$socket" -c 1 -n "$1" -r 100 --csv SET few:__rand_int__ v 2>/dev/null |
    tail -1 | tr -d '"' | awk -F, '{ print $(NF - 3) " ms, p99 " $(NF - 1) " ms" }'
}
many() { # test requests: how many go through
  redis-benchmark -s "$socket" --user default~local -a any -t "$1" -c 64 -r "$keys" -n "$2" -d 256 --csv 2>/dev/null | tail -1 | tr -d '"' | cut -d, -f2
}
beside() { # what test requests writes
  many "$2" "$3" >"$dir/many" &
  local load=$!
  sleep 0.3
  printf '%-34s one client waits %s' "$1" "$(few "$4")"
  wait $load
  printf '; %s/s of the others\n' "$(cut -d. -f1 "$dir/many")"
}

redis-benchmark -s "$socket" -t set -c 64 -r "$keys" -n $((keys * 2)) -P 16 -d 256 >/dev/null 2>&1
sleep 8 # Rows get into their files within five seconds.
printf '%-34s one client waits %s\n' 'nobody else' "$(few 1000)"
beside "$keys keys in memory, written" set 30000 300
beside "$keys keys in memory, read" get 200000 500
while :; do echo 1 >/proc/sys/vm/drop_caches; sleep 0.05; done &
pids+=($!)
beside "$keys keys on the disk, written" set 20000 100
beside "$keys keys on the disk, read" get 50000 300
