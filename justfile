# `just` lists these. Everything runs on a fresh clone with cargo alone, except where a recipe says so.

set positional-arguments

[private]
default:
    @just --list --unsorted

# Formats the code.
fmt:
    cargo fmt --all

# Formatting, lints with warnings denied, and, where cargo-deny is installed, licences and sources. Needs Python.
lint:
    cargo fmt --all -- --check
    cargo clippy --all-targets --locked -- -D warnings
    .ci/lint
    @if cargo deny --version >/dev/null 2>&1; then cargo deny check; else echo "cargo-deny is not installed: licences not checked"; fi

# The short tests, or those of them whose name contains what is given: `just test gossip`.
test *args:
    cargo test --locked "$@"

# The long tests, and earlier releases beside this build. Needs Python.
long:
    tests/long

# The Helm chart: rendered, checked against Kubernetes' schemas, alerts and dashboard against a real Prometheus.
helm *args:
    tests/helm/run "$@"

# Clients and frameworks made for Redis, on a cluster of three nodes. Installs them from PyPI and, as root, from Debian.
clients *args:
    tests/clients/run "$@"

# The image: built and run on a Docker engine of its own. As root, with docker.io and debootstrap; many minutes.
docker:
    tests/docker/run

# A release's files, in target/dist; `just release x86_64` for one processor alone. docs/releases.md names the tools.
release *processors="x86_64 aarch64":
    rm -rf target/dist
    for processor in {{ processors }}; do program=$(.ci/release/compile $processor) && .ci/release/package "$program" target/dist || exit; done
    .ci/release/finish target/dist

# What must pass before a change lands.
ci:
    .ci/run

# Does the simulated world find faults put into the program's source? One build and some seeds for each: a long while.
mutants *names:
    tests/sim/mutants/run "$@"

# Benchmarks of the rooms: register, journal, store, transport, resp.
bench *args:
    cargo bench --locked "$@"

# A local cluster of three nodes; Ctrl-C stops it.
dev *args:
    cargo run --locked -- dev "$@"

# What many shards and many keys cost. Needs python3 and redis-tools.
bench-growth:
    cargo build --release --locked -p outrigger
    benches/growth.sh

# What a hundred thousand values that expire at once cost others. Needs curl and redis-tools.
bench-expiry:
    cargo build --release --locked -p outrigger
    benches/expiry.sh

# A three-node cluster next to etcd and redis-server, in turns. Needs redis-server and redis-tools; for etcd's rows, etcd and protoc.
bench-peers:
    cargo build --release --locked -p outrigger
    benches/peers.sh
