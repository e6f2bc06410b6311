#!/usr/bin/env bash
# An operator's script: the command line and curl, on the node at ./outrigger.sock and at the TCP port in PORT.
set -euo pipefail

o() { "$OUTRIGGER" --socket "redis://127.0.0.1:$PORT" --org acme --ns shop "$@"; }
http() { curl --silent --noproxy '*' "http://127.0.0.1:$PORT/v1/$1" "${@:2}"; }
code() { http "$@" --output /dev/null --write-out '%{http_code}'; }
status() { "$@" > /dev/null 2>&1 && echo 0 || echo $?; }
# want PATTERN COMMAND...: it succeeds, and all that it prints matches.
want() {
  local got
  got=$("${@:2}")
  [[ $got =~ ^$1$ ]] || { echo "${*:2}: got '$got', want '$1'" >&2; exit 1; }
}

want 'outrigger [0-9]+\.[0-9]+\.[0-9]+.*' "$OUTRIGGER" --version
o put apples 3 --consistency fresh
want 3 o get apples --consistency fresh
want 204 code 'kv/acme/shop/pears?consistency=fresh' -X PUT -d 2
want 2 http 'kv/acme/shop/pears?consistency=fresh'
want 404 code 'kv/acme/shop/plums?consistency=fresh'
for consistency in fresh quorum; do
  want '.*"key":"apples".*"key":"pears".*' http "kv/acme/shop?limit=10&consistency=$consistency"
  want '.*"key":"apples".*"key":"pears".*' o list --json --consistency "$consistency"
done

printf '[node]\ndisk_max = 1073741824\n[store]\ncopy_size_max = "0B"\n' > sizes.toml
want 0 status "$OUTRIGGER" check-config sizes.toml

# Another shard stands in for a Redis, with a URL as client libraries have them.
other="valkey://127.0.0.1:$PORT?username=acme%2Fother&password=any&socket_timeout=5"
want 1 status o import "$other" --delete
want 3 o get apples
want '2 keys copied.*' o export "$other" --allow-stale
want '2 keys deleted' o drop --yes
want 0 status o export "$other" --delete --allow-empty --check
want '2 keys copied.*' o import "$other"
want '2 keys deleted' o drop --yes
want 0 status o export "$other" --delete --allow-empty
want '0 keys copied.*' o import "$other"
