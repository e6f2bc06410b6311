#!/usr/bin/env bash
# An operator's script: the command line and curl, on the node at ./outrigger.sock and at the TCP port in PORT.
set -euo pipefail

o() { "$OUTRIGGER" --socket "tcp://127.0.0.1:$PORT" --org acme --ns shop "$@"; }
http() { curl --silent --noproxy '*' "http://127.0.0.1:$PORT/v1/$1" "${@:2}"; }
code() { http "$@" --output /dev/null --write-out '%{http_code}'; }
status() { "$@" > /dev/null 2>&1 && echo 0 || echo $?; }
# want PATTERN COMMAND...: it succeeds, and all that it prints matches.
want() {
  local got
  got=$("${@:2}")
  [[ $got =~ ^$1$ ]] || { echo "${*:2}: got '$got', want '$1'" >&2; exit 1; }
}

o put user '{"name":"Ada"}' --type hash
want '\{"name":"Ada"\}' o get user
want '\{"name":"Ada"\}' "$OUTRIGGER" --socket outrigger.sock --org acme --ns shop get user
want '.*"type":"hash".*' o list --json
want '.*[Oo]utrigger-[Tt]ype: hash.*' http kv/acme/shop/user --head
want 204 code 'kv/acme/shop/ranks?type=zset&ttl=1h' -X PUT -d '[{"member":"a","score":"1.5"}]'
want '\[\{"member":"a","score":"1.5"\}\]' http kv/acme/shop/ranks
want 204 code kv/acme/shop/tags -X PUT -H 'Outrigger-Type: set' -d '[{"base64":"/w=="}]'
want '\[\{"base64":"/w=="\}\]' http kv/acme/shop/tags
want '.*"status":204.*"value":"aGVsbG8=".*' http batch/acme/shop -d '{"ops":[{"put":{"key":"a","text":"hello"}},{"get":{"key":"a"}}]}'
want '.*"succeeded":true.*' o txn <<< '{"if":[{"key":"a","text":"hello"}],"then":[{"put":{"key":"a","type":"list","text":"[\"b\"]"}}]}'
want '\["b"\]' o get a

upload=uploads/acme/shop/5f0c1e9a7b3d48e2a6c4091d8e7f2b35
jobs=$(seq -s , -f '"%0100g"' 300)
want '\{"length":300\}' http "$upload?type=list&offset=0" -d "[$jobs]"
want '\{"length":300\}' http "$upload?type=list&offset=0" -d "[$jobs]"
want 400 code "$upload?type=list&offset=7" -d '["out of place"]'
want '\{"length":301\}' http "$upload?type=list&offset=300" -d '["last"]'
want 404 code kv/acme/shop/jobs
want 204 code "$upload?key=jobs&length=301" -X PUT -H 'If-None-Match: *'
want 404 code "$upload?key=jobs&length=301" -X PUT
[ "$(http kv/acme/shop/jobs)" = "[$jobs,\"last\"]" ]
want '.*"length":301.*' http 'kv/acme/shop?prefix=jobs'

want '[0-9]+' o lock report --ttl 5m -- printenv OUTRIGGER_LOCK_TOKEN
# From 0.5.0 on, every cluster rises to level 10.
want '.*"protocol_level":(6|10),.*' o status --json
want '.*"versions":\{"node":"[0-9].*' http cluster
want '.*"vitals":.*' http cluster
want '.*<html.*' curl --silent --noproxy '*' "http://127.0.0.1:$PORT/"
want 0 status o completions bash

o backup monday
o backup file://tuesday --key-file backup.key
want 0 status "$OUTRIGGER" restore tuesday --key-file backup.key --list
want '5 keys deleted' o drop --yes
want '.*"written":5.*' o restore monday --yes --json
want '5 keys deleted' o drop --yes
want '.*"moment":.*' o restore tuesday --key-file backup.key --yes --json
[ "$(o get jobs)" = "[$jobs,\"last\"]" ]
want '\{"name":"Ada"\}' o get user
