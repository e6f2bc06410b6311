{{/*
How votes follow pods. The nodes see to it: each reads the StatefulSet's replicas from the API (rbac.yaml).

A tag is taken for what the program prints: 0.1.0 for the releases 0.1.0 and 0.2.0, and 0.2.0 for the release 0.3.0.

Images that print 0.1.0 cannot read the API. For them there are hooks: outrigger-join below, and scale-down.yaml. Not empty if those are used. An image whose tag
is no version counts as new, unless it follows one that runs with hooks: without them, old pods would go with their votes.
*/}}
{{- define "outrigger.usesHooks" -}}
{{- if kindIs "bool" .Values.scaling.hooks -}}
{{- ternary "true" "" .Values.scaling.hooks -}}
{{- else if regexMatch "^v?0\\.[01](\\.|$)" .Values.image.tag -}}
true
{{- else if or .Values.image.digest .Values.image.tag -}}
{{- $isNew := or (regexMatch "^v?[0-9]{1,2}\\.[0-9]+\\.[0-9]+" .Values.image.tag) (.Values.observers).enabled (.Values.injection).enabled -}}
{{- $running := include "outrigger.runningHookImage" . -}}
{{- if and $running (or (not $isNew) (eq $running (include "outrigger.image" .))) }}true{{ end -}}
{{- end -}}
{{- end -}}

{{- define "outrigger.runningHookImage" -}}
{{- $name := include "outrigger.workloadName" . -}}
{{- $pod := ((lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec).template -}}
{{- /* Pods run without their StatefulSet while their volumes are enlarged. */ -}}
{{- if and (not $pod) .Release.IsUpgrade }}{{ $pod = lookup "v1" "Pod" .Release.Namespace (printf "%s-0" $name) }}{{ end -}}
{{- range (($pod).spec).initContainers -}}
{{- if eq .name "outrigger-join" }}{{ .image }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* Not empty if the nodes read from Kubernetes' API. */}}
{{- define "outrigger.readsApi" -}}
{{- if and .Values.scaling.enabled (not (include "outrigger.usesHooks" .)) }}true{{ end -}}
{{- end -}}

{{/*
With hooks, a pod asks for its vote before its application starts. If it has one, this ends within 5 s, even without a majority.
*/}}
{{- define "outrigger.join" -}}
{{- if and .Values.scaling.enabled (include "outrigger.usesHooks" .) }}
- name: outrigger-join
  image: {{ include "outrigger.image" . }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  args: [cluster, add, $(NODE), --within={{ .Values.scaling.timeoutSeconds }}s]
  env:
    - name: NODE
      valueFrom: { fieldRef: { fieldPath: metadata.name } }
    {{- include "outrigger.applicationEnv" . | nindent 4 }}
  resources: {{- toYaml .Values.sidecar.resources | nindent 4 }}
  securityContext: {{- toYaml .Values.containerSecurityContext | nindent 4 }}
  volumeMounts: {{- include "outrigger.applicationVolumeMounts" . | nindent 4 }}
{{- end }}
{{- end -}}

{{/* How many pods there are before this upgrade; nothing at an installation. */}}
{{- define "outrigger.previousReplicas" -}}
{{- if .Values.scaling.previousReplicas -}}
{{- .Values.scaling.previousReplicas -}}
{{- else -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "outrigger.workloadName" .) -}}
{{- .spec.replicas -}}
{{- end -}}
{{- end -}}
{{- end -}}
