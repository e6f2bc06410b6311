#!/usr/bin/env bash
# The Redis that promises what Outrigger does: a primary with two replicas, all of which sync every write. Runs until it is ended.
#
#   benches/synced-redis.sh DIR PORT
#
# Clients reach the primary at DIR/r0.sock, and the replicas reach it at PORT on loopback.
set -euo pipefail

dir=$1 role=(--port "$2") pids=()
trap 'kill "${pids[@]}" 2>/dev/null; wait' EXIT
for n in 0 1 2; do
  mkdir "$dir/r$n"
  redis-server --bind 127.0.0.1 --unixsocket "$dir/r$n.sock" --dir "$dir/r$n" --save '' \
    --appendonly yes --appendfsync always --repl-diskless-sync-delay 0 "${role[@]}" >"$dir/r$n.log" 2>&1 &
  pids+=($!)
  role=(--port 0 --replicaof 127.0.0.1 "$2")
done
wait
