{{/*
The bounds that a node puts on its numbers, durations and sizes. A schema cannot compare "2m" with "90s", so they are checked here.
tests/helm/test_bounds.py holds them against the program's.
*/}}

{{- define "outrigger.bounds" -}}
config.cluster.max_skew: [duration, 1ms, 1h]
config.cluster.ceiling_lead: [duration, 1ms, 1m]
config.cluster.replication_factor: [number, "0", "255"]
config.node.disk_max: [size, 16MiB, ""]
config.admin.org_metrics_max: [number, "0", "1000"]
config.socket.connections_max: [number, "1", "1000000"]
config.socket.replies_size_max: [size, 1B, 64GiB]
config.socket.replies_total_size_max: [size, 1B, 64GiB]
config.store.idle_evict_after: [duration, 1ms, 1year]
config.store.cache_size: [size, 1B, 64GiB]
config.store.copy_size_max: [size, 0B, ""]
config.store.unused_drop_after: [duration, 1s, 1year]
config.store.tombstone_grace: [duration, 100ms, 1year]
config.store.scrub_every: [duration, 0s, 1year]
config.store.scrub_rate: [size, 1B, 1GiB]
config.store.value_size_max: [size, 1B, 64MiB]
config.store.key_size_max: [size, 1B, 64KiB]
config.store.outbox_entries_max: [number, "0", "1000000"]
config.store.outbox_size_max: [size, 1B, 1GiB]
config.timeouts.propose: [duration, 1ms, 1m]
backup.every: [duration, 1s, 1year]
backup.keep: [duration, 1s, 100years]
backup.verifyEvery: [duration, 1s, 1year]
{{- end -}}

{{/* Fails on a value beyond its bounds. Renders nothing. */}}
{{- define "outrigger.checkBounds" -}}
{{- range $path, $bounds := include "outrigger.bounds" . | fromYaml -}}
{{- $value := $.Values -}}
{{- range splitList "." $path }}{{ $value = get ($value | default dict) . }}{{ end -}}
{{- if $value }}{{ include "outrigger.checkBound" (concat (list $path $value) $bounds) }}{{ end -}}
{{- end -}}
{{- range (.Values.limits).shards -}}
{{- if .evict }}{{ include "outrigger.checkBound" (list "limits.shards: bytes_max of a cache" .bytes_max "size" "256KiB" "") }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* Takes a name, its value, the kind of that value, the least, and the most or nothing. */}}
{{- define "outrigger.checkBound" -}}
{{- $kind := index . 2 -}}
{{- $least := index . 3 -}}
{{- $most := index . 4 -}}
{{- $template := printf "outrigger.%s" $kind -}}
{{- $amount := include $template (index . 1) -}}
{{- if or (not $amount) (lt (float64 $amount) (include $template $least | float64)) (and $most (gt (float64 $amount) (include $template $most | float64))) -}}
{{- $range := empty $most | ternary (printf "of at least %s" $least) (printf "from %s to %s" $least $most) -}}
{{- fail (printf "%s: got %q, want a %s %s, or no node would start" (first .) (index . 1) $kind $range) -}}
{{- end -}}
{{- end -}}

{{/* The three templates below read a text as a node does. They render a number, or nothing if the text is not of their kind. */}}

{{- define "outrigger.number" -}}
{{- regexFind "^[0-9]+$" . -}}
{{- end -}}

{{/* In seconds. */}}
{{- define "outrigger.duration" -}}
{{- $seconds := dict -}}
{{- range $names, $length := dict "nanos nsec ns" 1e-9 "usec us" 1e-6 "millis msec ms" 1e-3 "seconds second secs sec s" 1 "minutes minute mins min m" 60
  "hours hour hrs hr h" 3600 "days day d" 86400 "weeks week wks wk w" 604800 "months month M" 2630016 "years year yrs yr y" 31557600 -}}
{{- range splitList " " $names }}{{ $_ := set $seconds . $length }}{{ end -}}
{{- end -}}
{{- $span := printf `([0-9]+(\.[0-9]+)?) *(%s)` (keys $seconds | sortAlpha | reverse | join "|") -}}
{{- if regexMatch (printf "^(0|( *%s)+ *)$" $span) . -}}
{{- $sum := 0.0 -}}
{{- range regexFindAll $span . -1 }}{{ $sum = addf $sum (mulf (regexFind "[0-9.]+" .) (get $seconds (regexFind "[a-zM]+" .))) }}{{ end -}}
{{- $sum -}}
{{- end -}}
{{- end -}}

{{/* In bytes. */}}
{{- define "outrigger.size" -}}
{{- $text := lower . -}}
{{- if regexMatch `^[0-9]+(\.[0-9]+)? ?([kmgtp]i?)?b?$` $text -}}
{{- $bytes := regexFind "[0-9.]+" $text | float64 -}}
{{- $powers := get (dict "" 0 "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) (regexFind "[kmgtp]" $text) -}}
{{- range until $powers }}{{ $bytes = mulf $bytes (contains "i" $text | ternary 1024 1000) }}{{ end -}}
{{- floor $bytes -}}
{{- end -}}
{{- end -}}
