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
entries='{"entries":[{"id":"1-0","fields":[["item","apples"]]}]}'
o put orders "$entries" --type stream
want '.*"last_id":"1-0".*"fields":\[\["item","apples"\]\].*' o get orders
want '.*"type":"stream".*' o list --json
want 204 code 'kv/acme/shop/events?type=stream&ttl=1h' -X PUT -d "$entries"
want '.*[Oo]utrigger-[Tt]ype: stream.*' http kv/acme/shop/events --head
want '.*"type":"stream".*' http 'kv/acme/shop?prefix=events&limit=10&describe=true'
want '.*"expires":.*' http 'kv/acme/shop?prefix=events&limit=10&describe=true'
want '.*"protocol_level":10.*' o status --json
want 0 status o cluster check

# Another shard stands in for a Redis.
other="redis://acme%2Fother:any@127.0.0.1:$PORT"
orders=$(o get orders)
want '2 keys copied.*' o export "$other"
want '2 keys deleted' o drop --yes
want '2 keys would be copied.*' o import "$other" --check
want '2 keys copied.*' o import "$other"
[ "$(o get orders)" = "$orders" ]

o backup file://monday --key-file backup.key
want 0 status "$OUTRIGGER" restore monday --key-file backup.key --verify
want '2 keys deleted' o drop --yes
want 0 status o restore monday --key-file backup.key --skip-damaged --yes
[ "$(o get orders)" = "$orders" ]
