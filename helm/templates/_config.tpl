{{/*
How many pods the cluster was founded with. They are `voters`, the first voter set, and nothing but the first: who votes later is
agreed on by the voters and kept in the cluster itself. Nodes whose lists differ refuse each other, so a list that followed
`replicas` would split a running cluster during the very upgrade that changes it. It is therefore fixed at the installation, in an
immutable ConfigMap that the pods read and every later upgrade looks up.
*/}}
{{- define "outrigger.initialReplicas" -}}
{{- $name := include "outrigger.foundingName" . -}}
{{- $asked := .Values.cluster.initialReplicas -}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace $name -}}
{{- $recorded := .data.initialReplicas -}}
{{- if and $asked (ne (int $asked) (int $recorded)) -}}
{{- fail (printf "cluster.initialReplicas: got %d, want %s: ConfigMap %s says that this cluster was founded with %s pods, which cannot change" (int $asked) $recorded $name $recorded) -}}
{{- end -}}
{{- $recorded -}}
{{- else -}}
{{- int (default .Values.replicas $asked) -}}
{{- end -}}
{{- end -}}

{{/* Kept in the same way: nodes of another id are refused, so a rolling change of it would split the cluster too. */}}
{{- define "outrigger.clusterId" -}}
{{- $name := include "outrigger.foundingName" . -}}
{{- $asked := .Values.cluster.id -}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace $name -}}
{{- if and $asked (ne $asked .data.id) -}}
{{- fail (printf "cluster.id: got %q, want %q, by which ConfigMap %s says that this cluster was founded" $asked .data.id $name) -}}
{{- end -}}
{{- .data.id -}}
{{- else -}}
{{- default (include "outrigger.fullname" .) $asked -}}
{{- end -}}
{{- end -}}

{{/* app-0,app-1,app-2 */}}
{{- define "outrigger.voters" -}}
{{- $names := list -}}
{{- range until (int (include "outrigger.initialReplicas" .)) -}}
{{- $names = append $names (printf "%s-%d" (include "outrigger.workloadName" $) .) -}}
{{- end -}}
{{- join "," $names -}}
{{- end -}}

{{/* outrigger.toml, but for what differs from pod to pod or must never change: those are in the sidecar's environment. */}}
{{- define "outrigger.toml" -}}
{{- $service := include "outrigger.serviceName" . -}}
{{- /* The Service's name stands for all pods, however many; those of the founders are found even where that is not answered whole.
No seed may be a Service with an address of its own. Cilium would make all later packets of the voter behind it seem to come from there. */ -}}
{{- $seeds := list (printf "%s:7117" $service) -}}
{{- range splitList "," (include "outrigger.voters" .) -}}
{{- $seeds = append $seeds (printf "%s.%s:7117" . $service) -}}
{{- end -}}
{{- $cluster := dict -}}
{{- if eq .Values.identity.type "certManager" -}}
{{- $_ := set $cluster "tls" (dict "ca" "/etc/outrigger/identity/ca.crt" "cert" "/etc/outrigger/identity/tls.crt" "key" "/etc/outrigger/identity/tls.key") -}}
{{- else -}}
{{- $_ := set $cluster "key_file" (printf "/etc/outrigger/identity/%s" .Values.identity.secret.key) -}}
{{- end -}}
{{- $own := dict
  "node" (dict "data_dir" "/var/lib/outrigger")
  "socket" (dict "path" "/run/outrigger/outrigger.sock" "mode" "0660")
  "peer" (dict "listen" (printf "%s:7117" .Values.bindAddress) "seeds" $seeds)
  "admin" (dict "listen" (printf "%s:9464" .Values.bindAddress))
  "cluster" $cluster -}}
{{- with .Values.redisPort -}}
{{- $host := empty ($.Values.redisService).enabled | ternary "127.0.0.1" $.Values.bindAddress -}}
{{- $_ := set $own.socket "listen" (printf "%s:%d" $host (int .)) -}}
{{- end -}}
{{- if (.Values.redisService).tlsSecret -}}
{{- if not .Values.redisService.enabled -}}
{{- fail "redisService.tlsSecret: want redisService.enabled beside it: without that the port is for the pod's own containers" -}}
{{- end -}}
{{- $_ := set $own.socket "tls" (dict "cert" "/etc/outrigger/tls/tls.crt" "key" "/etc/outrigger/tls/tls.key") -}}
{{- end -}}
{{- if and (eq (toString ((.Values.config).socket).browser) "true") (not .Values.redisPort) -}}
{{- fail "config.socket.browser: want redisPort beside it, as in 6379: the page is served on that port" -}}
{{- end -}}
{{- if include "outrigger.hasRules" . -}}
{{- $_ := set $own "access" (include "outrigger.access" . | fromJson) -}}
{{- end -}}
{{- range $kind := list "orgs" "shards" -}}
{{- with get ($.Values.limits | default dict) $kind -}}
{{- $_ := set $own "limits" (set ($own.limits | default dict) $kind .) -}}
{{- end -}}
{{- end -}}
{{- if (.Values.backup).to -}}
{{- $backup := pick .Values.backup "to" "every" "keep" -}}
{{- $_ := set $backup "restore_if_new" (default false .Values.backup.restoreIfNew) -}}
{{- with .Values.backup.verifyEvery }}{{ $_ := set $backup "verify_every" . }}{{ end -}}
{{- with .Values.backup.instanceCredentials }}{{ $_ := set $backup "instance_credentials" . }}{{ end -}}
{{- $_ := set $own "backup" $backup -}}
{{- else if (.Values.backup).restoreIfNew -}}
{{- fail "backup.restoreIfNew: got true, want backup.to beside it, to restore from" -}}
{{- end -}}
{{- toToml (mergeOverwrite (deepCopy .Values.config) $own) | trim -}}
{{- end -}}
