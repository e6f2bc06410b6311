#!/bin/sh
# The tests' application. It writes new keys and publishes its name, with a pause of $1 seconds, and never tries a write again.
# What was acknowledged, and what it has heard, goes to a volume that outlives the pod.
trap exit TERM
pod=$(hostname) run=$(cut -c-8 /proc/sys/kernel/random/uuid) port=${REDIS_URL##*:} count=0
# As any subscriber, it connects again if its sidecar restarts. The pings end the pipe then.
while :; do
  { printf 'SUBSCRIBE names\r\n'; while sleep 5; do printf 'PING\r\n' || exit; done; } | nc 127.0.0.1 "$port"
done >> "/records/heard-$pod" &
while :; do
  count=$((count + 1))
  key=$pod-$run-$count
  case $(printf 'SET %s x\r\nPUBLISH names %s\r\nQUIT\r\n' "$key" "$pod" | nc 127.0.0.1 "$port") in
    +OK*) echo "$key" >> "/records/written-$pod" ;;
  esac
  sleep "$1"
done
