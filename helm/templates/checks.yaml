{{- include "outrigger.applyPreset" . -}}
{{- /* Renders nothing. Refuses what would stop the cluster or lose its data. What is looked up is not checked by `helm template`. */ -}}
{{- $replicas := int .Values.replicas }}
{{- $founders := int (include "outrigger.initialReplicas" .) }}
{{- $workload := include "outrigger.workloadName" . }}
{{- $namespace := .Release.Namespace }}
{{- $usesHooks := include "outrigger.usesHooks" . }}
{{- $founding := lookup "v1" "ConfigMap" $namespace (include "outrigger.foundingName" .) }}
{{- $running := lookup "apps/v1" "StatefulSet" $namespace $workload }}

{{- if not $founders }}
{{- fail "replicas: got 0 for a new cluster, want 1 or more, or cluster.initialReplicas beside it" }}
{{- end }}
{{- if and $founding (ne $founding.data.voters (include "outrigger.voters" .)) }}
{{- fail (printf "workload.name: got %q, want the name of the pods that founded this cluster: %s" $workload $founding.data.voters) }}
{{- end }}
{{- if and $usesHooks (or (.Values.observers).enabled (.Values.injection).enabled (.Values.injection).patchContainers) }}
{{- fail (printf "image: got %s, which runs with scaling.hooks; observers and injection want one whose --version prints 0.2.0 or later. If this one does, set scaling.hooks=false" (include "outrigger.image" .)) }}
{{- end }}

{{- include "outrigger.checkBounds" . }}

{{- if not .Values.skipChecks }}
{{- $override := "skipChecks=true overrides this" }}
{{- if and (not .Values.persistence.enabled) (eq $replicas 2) }}
{{- fail (printf "replicas: got 2 without persistence, want 3 or more: the first pod to be replaced would end the quorum for good. %s" $override) }}
{{- end }}
{{- if and (not .Values.persistence.enabled) (eq $replicas 0) }}
{{- fail (printf "replicas: got 0 without persistence, which deletes all data. %s" $override) }}
{{- end }}

{{- /* Helm makes the policy after all workloads, and shows no notes of a dependency. A list of pods is not empty if a cluster is at hand. */}}
{{- $isNewDependency := and .Release.IsInstall (contains "/charts/" .Template.BasePath) }}
{{- if and $isNewDependency (.Values.injection).enabled (not .Values.injection.podsComeLater) (lookup "v1" "Pod" $namespace "") }}
{{- fail "injection.enabled: this chart is a dependency, so the pods of its own release would be made before the policy, and get no sidecar. Install it as a release of its own first. If only later pods have the label, set injection.podsComeLater=true" }}
{{- end }}

{{- if (.Values.backup).to }}
{{- $every := .Values.backup.every | default "1h" }}
{{- $keep := .Values.backup.keep | default "30d" }}
{{- if lt (include "outrigger.duration" $keep | float64) (include "outrigger.duration" $every | float64) }}
{{- fail (printf "backup.keep: got %s, want at least backup.every, which is %s, or no node would start; m means minutes. %s" $keep $every $override) }}
{{- end }}
{{- end }}

{{- if and (.Values.redisUrl).tokenKey (.Values.access).tokensSecret }}
{{- with lookup "v1" "Secret" $namespace .Values.access.tokensSecret }}
{{- if not (regexMatch "^[-._~+=A-Za-z0-9]+$" (dig "data" $.Values.redisUrl.tokenKey "" . | b64dec)) }}
{{- fail (printf "redisUrl.tokenKey: want a key of Secret %s with one token that fits into a URL: no line break, only letters, digits and -._~+=. Make it with --from-literal. %s" .metadata.name $override) }}
{{- end }}
{{- end }}
{{- end }}

{{- if eq .Values.bindAddress "0.0.0.0" }}
{{- /* Before the first voter, any pod of the namespace shows which kind of address it will get. */}}
{{- $found := lookup "v1" "Pod" $namespace (empty $founding | ternary "" (printf "%s-0" $workload)) }}
{{- range $found.items | default (list $found) }}
{{- if and (contains ":" ((.status).podIP | default "")) (not (.spec).hostNetwork) }}
{{- fail (printf "bindAddress: got 0.0.0.0, want \"[::]\": pods have IPv6 addresses here, as %s does. %s" .metadata.name $override) }}
{{- end }}
{{- end }}
{{- end }}

{{- if and $founding (not $running) $replicas (lt $replicas $founders) }}
{{- if not (lookup "v1" "PersistentVolumeClaim" $namespace (printf "%s-%s-0" (include "outrigger.dataVolumeName" .) $workload)) }}
{{- fail (printf "replicas: got %d, want %d: ConfigMap %s is left from a cluster of that size, and new volumes would wait for all its pods. To start over, delete that ConfigMap. %s" $replicas $founders $founding.metadata.name $override) }}
{{- end }}
{{- end }}

{{- if $running }}
{{- range $running.spec.template.spec.volumes }}
{{- if and (eq .name "outrigger-identity") $running.spec.replicas (ne (hasKey . "csi") (eq $.Values.identity.type "certManager")) }}
{{- fail (printf "identity.type: got %s, want the one that the pods run with: old and new pods would refuse each other. %s" $.Values.identity.type $override) }}
{{- end }}
{{- end }}

{{- if and (include "outrigger.readsApi" .) $replicas (lt $replicas (int $running.spec.replicas)) }}
{{- if not (contains "OUTRIGGER_STATEFUL_SET" (toJson $running.spec.template)) }}
{{- fail (printf "replicas: got %d, want %d for this upgrade: the pods that run now would go with their votes. Lower it in the next one. %s" $replicas (int $running.spec.replicas) $override) }}
{{- end }}
{{- if and (not .Values.persistence.enabled) (le (mul 2 $replicas) (int $running.spec.replicas)) }}
{{- fail (printf "replicas: got %d without persistence, want more than half of %d: pods that are killed before their votes are taken would end the quorum for good. %s" $replicas (int $running.spec.replicas) $override) }}
{{- end }}
{{- $staying := 0 }}
{{- $going := 0 }}
{{- range $number := until (int $running.spec.replicas) }}
{{- $pod := lookup "v1" "Pod" $namespace (printf "%s-%d" $workload $number) }}
{{- if and $pod.spec (not (contains "OUTRIGGER_STATEFUL_SET" (toJson $pod.spec))) }}
{{- fail (printf "replicas: got %d, want %d until the rollout has replaced %s, which relies on hooks. %s" $replicas (int $running.spec.replicas) $pod.metadata.name $override) }}
{{- end }}
{{- range ($pod.status).conditions }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- if lt $number $replicas }}{{ $staying = add1 $staying }}{{ else }}{{ $going = add1 $going }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $going (le (mul 2 $staying) $replicas) }}
{{- fail (printf "replicas: got %d, but only %d of the pods that would stay are ready, which is no majority. Repair them first. %s" $replicas $staying $override) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
