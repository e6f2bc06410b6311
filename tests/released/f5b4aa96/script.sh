#!/usr/bin/env bash
# An operator's script: the command line and curl, on the node at ./outrigger.sock.
set -euo pipefail

o() { "$OUTRIGGER" --socket outrigger.sock --org acme --ns shop "$@"; }
http() { curl --silent --noproxy '*' --unix-socket outrigger.sock "http://o/v1/$1" "${@:2}"; }
status() { "$@" > /dev/null 2>&1 && echo 0 || echo $?; }
# want PATTERN COMMAND...: it succeeds, and all that it prints matches.
want() {
  local got
  got=$("${@:2}")
  [[ $got =~ ^$1$ ]] || { echo "${*:2}: got '$got', want '$1'" >&2; exit 1; }
}

head -c 4000000 /dev/zero | o put large -
want 4000000 eval 'http kv/acme/shop/large | wc -c'
o put apples 3
for consistency in local fresh quorum; do want 3 http "kv/acme/shop/apples?consistency=$consistency"; done

o backup monday
o put apples 2
want '.*"written":1.*' o restore monday --yes --json
o put pears 1
o del large
want '.*"written":1.*' o restore monday --yes --json --if-absent
want 3 o get apples
want 1 o get pears
want '3 keys deleted' o drop --yes

printf '[socket]\nconnections_max = 100\n[store]\ncopy_size_max = "0B"\ncopy_shards = ["acme/flags*"]\n' > pod.toml
want 0 status "$OUTRIGGER" check-config pod.toml
