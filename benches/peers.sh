#!/usr/bin/env bash
# What people would pick instead, on the same machine in the same minutes: a three-node dev cluster beside three nodes of etcd, one
# redis-server, and a Redis with two replicas that syncs every write: in turns, with the same clients, keys and sizes.
# Prints the median of ROUNDS, and the ratio to the peer.
#
#   cargo build --release && benches/peers.sh [--json]
#
# Needs redis-server, redis-benchmark and python3. For etcd: `etcd`, `protoc` and, for its first run, a few minutes to build a client.
# What is not installed is left out, and said so. ROUNDS, SECONDS_EACH, KEYS, SIZE and BINARY may be set.
# ONLY=synced compares with the Redis that syncs alone, so that there is time for many rounds.
set -euo pipefail
cd "$(dirname "$0")/.."

rounds=${ROUNDS:-3} seconds=${SECONDS_EACH:-5} keys=${KEYS:-10000} size=${SIZE:-256}
binary=${BINARY:-target/release/outrigger}
only=${ONLY:-}
[[ $only =~ ^(synced)?$ ]] || { echo "ONLY is $only: give synced, or leave it out" >&2; exit 2; }
json=; [ "${1:-}" = --json ] && json=1
dir=$(mktemp -d "${TMPDIR:-/tmp}/og-peers.XXXX")
pids=()
trap 'kill "${pids[@]}" 2>/dev/null; wait 2>/dev/null; rm -rf "$dir"' EXIT
say() { echo "$*" >&2; }
wait_for() { for _ in $(seq 300); do "$@" >/dev/null 2>&1 && return; sleep 0.1; done; say "gave up waiting for: $*"; return 1; }

"$binary" dev --nodes 3 --dir "$dir/dev" >"$dir/dev.log" 2>&1 &
pids+=($!)
dev=$!
redis-server --port 0 --unixsocket "$dir/redis.sock" --dir "$dir" --save '' >"$dir/redis.log" 2>&1 &
pids+=($!)
benches/synced-redis.sh "$dir" 23930 &
pids+=($!)

etcd_load=benches/etcd-load/target/release/examples/etcd-load
if [ -n "$only" ]; then
  etcd_load=
elif ! command -v etcd >/dev/null; then
  say 'etcd is not installed: its rows are left out'; etcd_load=
elif ! command -v protoc >/dev/null && [ ! -x $etcd_load ]; then
  say 'protoc is not installed, which the load on etcd is built with: its rows are left out'; etcd_load=
else
  [ -x $etcd_load ] || cargo build --release --quiet --examples --manifest-path benches/etcd-load/Cargo.toml
  all=e0=http://127.0.0.1:23900,e1=http://127.0.0.1:23910,e2=http://127.0.0.1:23920
  for n in 0 1 2; do
    etcd --name e$n --data-dir "$dir/e$n" --initial-cluster "$all" --initial-cluster-state new \
      --listen-peer-urls "http://127.0.0.1:239${n}0" --initial-advertise-peer-urls "http://127.0.0.1:239${n}0" \
      --listen-client-urls "http://127.0.0.1:239${n}1" --advertise-client-urls "http://127.0.0.1:239${n}1" \
      >"$dir/e$n.log" 2>&1 &
    pids+=($!)
  done
  wait_for "$etcd_load" http://127.0.0.1:23901 --clients 1 --seconds 0
fi

socket="$dir/dev/a/outrigger.sock"
wait_for curl -sf --unix-socket "$socket" http://o/v1/cluster/health || { cat "$dir/dev.log"; exit 1; }
wait_for redis-cli -s "$dir/redis.sock" ping
has_replicas() { [ "$(redis-cli -s "$dir/r0.sock" info replication | grep -c state=online)" = 2 ]; }
wait_for has_replicas

# Each prints "operations per second,median in ms".
redis() { # socket test clients pipeline requests options...
  redis-benchmark "${@:6}" -s "$1" -t "$2" -c "$3" -P "$4" -n "$5" -d "$size" -r "$keys" --csv 2>/dev/null |
    tail -1 | tr -d '"' | awk -F, '{ print $2 "," $5 }'
}
pairs() { # pipeline command...: pairs of keys, written by 32 clients
  redis-benchmark -s "$socket" -c 32 -P "$1" -n "$per_round" -r "$keys" --csv "${@:2}" 2>/dev/null |
    tail -1 | tr -d '"' | awk -F, -v sent="$1" '{ print $2 / sent "," $5 }'
}
spread() { # own|same: 63 clients on all three nodes, who write keys of their own node or the same ones
  local key=k node writers=()
  for node in a b c; do
    if [ "$1" = own ]; then key=$node; fi
    redis-benchmark -s "$dir/dev/$node/outrigger.sock" -c 21 -n $((per_round / 3)) -r "$keys" --csv \
      SET "$key:__rand_int__" "$value" 2>/dev/null | tail -1 | tr -d '"' | cut -d, -f2,5 >"$dir/spread.$node" &
    writers+=($!)
  done
  wait "${writers[@]}"
  cat "$dir"/spread.[abc] | awk -F, '{ sum += $1; slowest = $2 > slowest ? $2 : slowest } END { print sum "," slowest }'
}
etcd_put() { [ -n "$etcd_load" ] && "$etcd_load" http://127.0.0.1:23901 --clients "$1" --size "$size" --keys "$keys" --seconds "$seconds"; }
etcd_get() { [ -n "$etcd_load" ] && "$etcd_load" http://127.0.0.1:23901 --get --clients "$1" --keys "$keys" --seconds "$seconds"; }
quorum_get() {
  "$binary" --socket "$socket" bench --protocol http --consistency quorum --reads 1 --clients "$1" --size "$size" --keys "$keys" \
    --seconds "$seconds" --json 2>/dev/null | jq -r '"\(.reads.per_second),\(.reads.p50_us / 1000)"'
}
median() { sort -n | awk '{ v[NR] = $1 } END { print (NR ? v[int((NR + 1) / 2)] : "") }'; }
cpu() { # microseconds of all three nodes so far
  for pid in $(pgrep -P "$dev"); do awk -v hz="$(getconf CLK_TCK)" '{ print ($14 + $15) * 1000000 / hz }' "/proc/$pid/stat"; done |
    awk '{ sum += $1 } END { printf "%.0f", sum }'
}

run() { # round row command...: notes what came of it
  local row=$1; shift
  "$@" >>"$dir/$row" || true
  rest
}
rest() { # until our nodes have done what a load left them to do: nobody else's figures pay for that
  local before now
  sleep 5 # only then does a node write its last commits into the shard's file
  before=$(cpu)
  for _ in $(seq 50); do
    sleep 0.2
    now=$(cpu)
    [ $((now - before)) -lt 30000 ] && return
    before=$now
  done
}
# About as many as go through while the peer has its turn.
per_round=$((seconds * 12000))
value=$(head -c "$size" /dev/zero | tr '\0' x)
# All keys have a value on either side: to say that there is none takes less.
for each in "$socket" "$dir/redis.sock"; do redis "$each" set 50 16 $((keys * 10)) >/dev/null; done
for round in $(seq "$rounds"); do
  say "round $round of $rounds"
  before=$(cpu)
  run set64 redis "$socket" set 64 1 $per_round
  echo "$((($(cpu) - before) / per_round))" >>"$dir/cpu"
  run set64.peer etcd_put 64
  for clients in 1 16 64; do
    run synced$clients benches/writers.py "$socket" $clients "$seconds" "$keys" "$size"
    run synced$clients.peer benches/writers.py "$dir/r0.sock" $clients "$seconds" "$keys" "$size" wait
  done
  [ -z "$only" ] || continue
  run own spread own
  run same spread same
  run set1 redis "$socket" set 1 1 $((per_round / 8))
  run set1.peer etcd_put 1
  run set64x16 redis "$socket" set 64 16 $((per_round * 2))
  run set64x16.peer redis "$socket" set 64 1 $per_round
  run pairs pairs 1 MSET k:__rand_int__ v l:__rand_int__ v
  run pairs.peer pairs 2 SET k:__rand_int__ v
  run get50 redis "$socket" get 50 1 $((seconds * 50000)) --user default~local -a any
  run get50.peer redis "$dir/redis.sock" get 50 1 $((seconds * 50000))
  run get50x16 redis "$socket" get 50 16 $((seconds * 200000)) --user default~local -a any
  run get50x16.peer redis "$dir/redis.sock" get 50 16 $((seconds * 200000))
  run quorum64 quorum_get 64
  run quorum64.peer etcd_get 64
done

# The longest pause that one writer sees on one node while another is killed.
redis-benchmark -s "$socket" -t set -n 8000 -c 1 -d "$size" -r "$keys" --csv >"$dir/pause.csv" 2>/dev/null &
writer=$!
sleep 1
kill -0 "$writer" || { say 'the writer ended before the kill'; exit 1; }
kill -9 "$(awk '$1 == "c" { print $2; exit }' "$dir/dev.log")"
wait "$writer"
pause=$(awk -F, 'END { gsub(/"/, ""); print $8 }' "$dir/pause.csv")

rows=()
row() { # title row field unit peer: field 1 is a rate, where more is better, and 2 a latency, where less is
  local ours theirs
  [[ $2 == "$only"* ]] || return 0
  ours=$(cut -d, -f"$3" "$dir/$2" | median)
  theirs=$([ -s "$dir/$2.peer" ] && cut -d, -f"$3" "$dir/$2.peer" | median || true)
  rows+=("$(awk -v t="$1" -v o="$ours" -v p="$theirs" -v u="$4" -v n="$5" \
    'BEGIN { printf "%s\t%s\t%s\t%s\t%s\t%s", t, (p + 0 ? sprintf("%.2f", o / p) : "-"), show(o), show(p), u, n }
     function show(figure) { return figure == "" ? "-" : sprintf(u == "/s" ? "%.0f" : "%.3f", figure) }')")
}
row 'SET, 64 clients' set64 1 /s 'etcd, 3 nodes'
for spread in own same; do ln -sf set64.peer "$dir/$spread.peer"; done
row 'SET, 63 clients on all nodes, own keys' own 1 /s 'etcd, 3 nodes'
row 'SET, 63 clients on all nodes, same keys' same 1 /s 'etcd, 3 nodes'
row 'SET, 1 client, median' set1 2 ms 'etcd, 3 nodes'
for clients in 1 16 64; do row "SET, $clients at a time" synced$clients 1 /s 'Redis, 2 replicas, fsync, WAIT 1'; done
row 'SET, 64 clients, 16 in a pipeline' set64x16 1 /s 'the same one by one'
row 'MSET of two keys, 32 clients' pairs 1 /s 'two SETs in one pipeline'
row 'GET, 50 clients' get50 1 /s redis-server
row 'GET, 50 clients, 16 in a pipeline' get50x16 1 /s redis-server
row 'quorum GET, 64 clients' quorum64 1 /s 'etcd, linearizable'
spent=$(median <"$dir/cpu")
if [ -n "$json" ]; then
  printf '%s\n' "${rows[@]}" | jq -Rn --arg cpu "$spent" --arg pause "$pause" \
    '{rows: [inputs | split("\t") | {what: .[0], ratio: (.[1] | tonumber?), outrigger: (.[2] | tonumber?), peer: (.[3] | tonumber?), unit: .[4], beside: .[5]}],
      cpu_us_per_set: ($cpu | tonumber), longest_pause_ms: ($pause | tonumber)}'
else
  { printf 'what\tratio\toutrigger\tpeer\tunit\tbeside\n'; printf '%s\n' "${rows[@]}"; } | column -t -s $'\t'
  echo "processor time of one SET, all three nodes together: $spent us"
  echo "longest pause of a writer while another node is killed: $pause ms"
fi
