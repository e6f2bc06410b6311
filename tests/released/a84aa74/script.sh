#!/usr/bin/env bash
# An operator's script: the command line and curl, on the node at ./outrigger.sock.
set -euo pipefail

o() { "$OUTRIGGER" --socket outrigger.sock --org acme --ns shop "$@"; }
http() { curl --silent --noproxy '*' --unix-socket outrigger.sock "http://o/v1/$1" "${@:2}"; }
code() { http "$@" --output /dev/null --write-out '%{http_code}'; }
status() { "$@" > /dev/null 2>&1 && echo 0 || echo $?; }
# want PATTERN COMMAND...: it succeeds, and all that it prints matches.
want() {
  local got
  got=$("${@:2}")
  [[ $got =~ ^$1$ ]] || { echo "${*:2}: got '$got', want '$1'" >&2; exit 1; }
}

version=$(o put apples 10)
want 10 o get apples --consistency quorum --timeout 60s
want ".*\"upd\":\"$version\".*" o get apples --json
want 1 status o get pears
want 2 status o get
want 69 status "$OUTRIGGER" get apples --socket nothing.sock
want 64 status "$OUTRIGGER" check-config nothing.toml
printf 'from a pipe' | o put note --ttl 1h
want 'from a pipe' o get note
want 0 status o ttl note
want '.*"succeeded":true.*' o txn <<< '{"if":[{"key":"apples","value":"MTA="}],"then":[{"put":{"key":"apples","value":"Nw=="}}]}'
want 7 o get apples
want '[0-9]+' o lock report --ttl 5m -- printenv OUTRIGGER_LOCK_TOKEN
want 3 status o lock report --ttl 5m -- sh -c 'exit 3'
o del note

want 204 code kv/acme/shop/cart/7 -X PUT -d '3 apples'
want '3 apples' http kv/acme/shop/cart/7
want 412 code kv/acme/shop/apples -X PUT -d 0 -H "If-Match: \"$version\""
want '.*"urn:outrigger:problem:condition-failed".*"written":"no".*' http kv/acme/shop/apples -X PUT -d 0 -H 'If-None-Match: *'
want '.*"key":"cart/7".*"value":"MyBhcHBsZXM=".*"next":null.*' http 'kv/acme/shop?prefix=cart/'
want '.*"status":200.*"value":"Nw==".*"status":204.*' http batch/acme/shop -d '{"ops":[{"get":{"key":"apples"}},{"del":{"key":"cart/7"}}]}'
want 404 code kv/acme/shop/cart/7
token=$(http 'locks/acme/shop/cleanup?ttl=5m' -d worker-1 | sed 's/.*"token":"\([0-9]*\)".*/\1/')
want '.*lock-held.*"holder":"worker-1".*' http locks/acme/shop/cleanup -d worker-2
want 204 code "locks/acme/shop/cleanup?token=$token" -X DELETE
for path in orgs shards cluster cluster/health scrub backup openapi.json; do want 200 code "$path"; done

want 'healthy: .*' o health
want 'healthy: alive' o health --live
want '.*"voters":\["node"\].*' o status --json
want '.*"keys":1,.*' o backup monday --json
want ".*$(sha256sum monday/acme/shop.db | cut -c -64).*" cat monday/_manifest.json
want '1 key deleted' o drop --yes
want '.*"written":1.*' o restore monday --yes --json
want 7 o get apples
