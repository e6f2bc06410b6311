{{/*
Rules of access. `helm upgrade --reuse-values` brings no defaults for values that the release's chart lacked, hence `(.Values.access).rules`.
*/}}

{{/* Not empty if the nodes get any rules. They do unless `protectVoters` is false, which is not the same as unset. */}}
{{- define "outrigger.hasRules" -}}
{{- if or (.Values.access).rules (ne (toString (.Values.access).protectVoters) "false") }}true{{ end -}}
{{- end -}}

{{/* As JSON: the user and group of the sidecar, and so of the hooks and of `kubectl exec`. */}}
{{- define "outrigger.administrator" -}}
{{- $context := mergeOverwrite (deepCopy .Values.podSecurityContext) .Values.containerSecurityContext -}}
{{- if kindIs "invalid" $context.runAsGroup -}}
{{- fail "podSecurityContext.runAsGroup: got nothing, want a number: the rules of access know the chart's own containers by it" -}}
{{- end -}}
{{- $ids := dict "gid" $context.runAsGroup -}}
{{- /* Some platforms choose the user themselves. */ -}}
{{- if not (kindIs "invalid" $context.runAsUser) -}}
{{- $_ := set $ids "uid" $context.runAsUser -}}
{{- end -}}
{{- toJson $ids -}}
{{- end -}}

{{/* As JSON: [access]. The chart's rule includes writing, for `restore`; the sidecar's container has the files anyway. */}}
{{- define "outrigger.access" -}}
{{- range .Values.sidecar.env -}}
{{- if eq .name "OUTRIGGER__ACCESS__RULES" -}}
{{- fail "sidecar.env: OUTRIGGER__ACCESS__RULES would replace the rules that the chart writes; move its rules to access.rules" -}}
{{- end -}}
{{- end -}}
{{- $rules := deepCopy ((.Values.access).rules | default (list (dict "anyone" true "allow" "write" "orgs" (list "*")))) -}}
{{- range $rule := $rules -}}
{{- if and ($.Values.access).protectVoters $rule.admin (or (not $rule.token_file) (eq $rule.token_file (($.Values.redisUrl).tokenKey | default ""))) -}}
{{- fail "access.protectVoters: got a rule with admin that the application may match; want a token_file of its own in it" -}}
{{- end -}}
{{- if and $rule.token_file (not (isAbs $rule.token_file)) -}}
{{- $_ := required (printf "access.tokensSecret: got nothing, want the name of a Secret with the key %q" $rule.token_file) $.Values.access.tokensSecret -}}
{{- $_ = set $rule "token_file" (printf "/etc/outrigger/tokens/%s" $rule.token_file) -}}
{{- end -}}
{{- end -}}
{{- $own := merge (include "outrigger.administrator" . | fromJson) (dict "admin" true "allow" "write" "orgs" (list "*")) -}}
{{- toJson (dict "rules" (append $rules $own)) -}}
{{- end -}}

{{/* An application of the sidecar's user gets another primary group, or the chart's rule would let it do everything. */}}
{{- define "outrigger.applicationSecurityContext" -}}
{{- include "outrigger.applyPreset" . -}}
{{- $application := .Values.application -}}
{{- $context := mergeOverwrite (deepCopy .Values.containerSecurityContext) $application.securityContext -}}
{{- $isPlaceholder := and .Values.workload.create (not (include "outrigger.hasApplication" .)) -}}
{{- if and (include "outrigger.hasRules" .) (not $isPlaceholder) -}}
{{- $own := include "outrigger.administrator" . | fromJson -}}
{{- $runs := mergeOverwrite (deepCopy .Values.podSecurityContext) $context -}}
{{- if and (eq (int $runs.runAsGroup) (int $own.gid)) (or (not (hasKey $own "uid")) (eq (int $runs.runAsUser) (int $own.uid))) -}}
{{- if hasKey $application.securityContext "runAsGroup" -}}
{{- fail "application.securityContext.runAsGroup: got the sidecar's user and group, which may do everything; want another group, or none" -}}
{{- end -}}
{{- $_ := set $context "runAsGroup" (eq (int $own.gid) 65533 | ternary 65532 65533) -}}
{{- end -}}
{{- end -}}
{{- toYaml $context -}}
{{- end -}}

{{/* REDIS_URL, and before it the variable with the token that Kubernetes puts into it. */}}
{{- define "outrigger.redisUrlEnv" -}}
{{- $url := .Values.redisUrl | default dict -}}
{{- $login := "" -}}
{{- if or $url.user $url.tokenKey -}}
{{- $login = printf "%s:%s@" ($url.user | default "default" | urlquery) (empty $url.tokenKey | ternary "any" "$(REDIS_URL_TOKEN)") -}}
{{- end -}}
{{- with $url.tokenKey -}}
{{- $secret := required "access.tokensSecret: got nothing, want the Secret that has redisUrl.tokenKey" ($.Values.access).tokensSecret -}}
- name: REDIS_URL_TOKEN
  valueFrom: { secretKeyRef: { name: {{ quote $secret }}, key: {{ quote . }} } }
{{ end -}}
- name: REDIS_URL
  value: redis://{{ $login }}127.0.0.1:{{ int .Values.redisPort }}
{{- end -}}
