#!/usr/bin/env bash
# The figures of README.md and docs/guide/performance.md, from one run of one build. Takes over an hour on a quiet machine.
#
#   cargo build --release && benches/manual.sh
#
# Needs what these benchmarks need. One that fails does not keep the others from running. BINARY may be set.
# The manual's peer is Valkey, whose programs also go by Redis' names: put its directory first on PATH.
# Overwrites docs/images/failover.svg.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

export BINARY=${BINARY:-$PWD/target/release/outrigger}
status=0
run() {
  printf '\n== %s (at minute %d)\n' "$*" $((SECONDS / 60))
  env "$@" || { status=1 && echo "FAILED: $*"; }
}

run "$BINARY" --version
run redis-server --version
run benches/failover.py docs/images/failover.svg
run SECONDS_EACH=2 benches/cloud.py
run SECONDS_EACH=1 benches/full_load.py
run benches/reads.py
run ROWS=hot,xadd,pipelines TARGETS=redis,three SECONDS_EACH=1 benches/queues.py
run benches/messages.py "$BINARY"
run benches/caches.py
run benches/sessions.py "$BINARY"
run benches/large_writes.py
run RESTORE=1 benches/snapshot.py
run benches/restart.py
run PODS=20 SECONDS_EACH=8 benches/remote.py "$BINARY" start bystander paced
run ROUNDS=1 benches/fleet.py
exit "$status"
