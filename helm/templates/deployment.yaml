{{- include "outrigger.applyPreset" . -}}
{{- if (.Values.observers).enabled }}
{{- $observers := .Values.observers }}
{{- $hasApplication := include "outrigger.hasApplication" . }}
{{- $name := printf "%s-app" (include "outrigger.fullname" .) }}
{{- /*
Whoever scales the Deployment keeps that number, until `observers.replicas` changes. So `replicas` is left out where it always was. Where it
was once set, leaving it out would reset it to 1, so the running number is repeated. The annotation tells the next upgrade which it is.
*/}}
{{- $running := lookup "apps/v1" "Deployment" .Release.Namespace $name }}
{{- $before := dig "metadata" "annotations" "outrigger/replicas" "" $running }}
{{- range ($running.metadata).managedFields }}
{{- /* Chart 0.2.0 made no annotation, and `--reuse-values` brings its default of 2 along. */}}
{{- if and (not $before) (not (contains "helm" (lower .manager))) (hasKey (dig "fieldsV1" "f:spec" dict .) "f:replicas") }}{{ $before = "2" }}{{ end }}
{{- end }}
{{- /* These values are for tools that cannot look: there, a Deployment may run with that default. */}}
{{- $mayRun := or $running .Values.cluster.initialReplicas .Values.identity.secret.existingName }}
{{- $asked := "unset" }}
{{- $replicas := dig "spec" "replicas" 2 $running }}
{{- if ($observers.autoscaling).enabled }}
{{- else if not (kindIs "invalid" $observers.replicas) }}
{{- $asked = toString (int $observers.replicas) }}
{{- if ne $asked $before }}{{ $replicas = $asked }}{{ end }}
{{- else if and $mayRun (ne $before "unset") }}
{{- $asked = "kept" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
  annotations: { outrigger/replicas: {{ quote $asked }} }
spec:
  {{- if ne $asked "unset" }}
  replicas: {{ $replicas }}
  {{- end }}
  {{- with $observers.strategy }}
  strategy: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    matchLabels: {{- include "outrigger.deploymentSelectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "outrigger.deploymentSelectorLabels" . | nindent 8 }}
        {{- with merge dict ($observers.podLabels | default dict) .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        {{- if $hasApplication }}
        kubectl.kubernetes.io/default-container: application
        {{- end }}
        {{- include "outrigger.asObserver" (list . "outrigger.podAnnotations") | nindent 8 }}
        {{- $given := merge dict ($observers.podAnnotations | default dict) .Values.podAnnotations }}
        {{- include "outrigger.withEvictableVolumes" (list $given (include "outrigger.dataVolumeName" .) (and (include "outrigger.needsTmp" .) "outrigger-tmp")) | nindent 8 }}
    spec:
      {{- include "outrigger.observerPodSpec" . | nindent 6 }}
      {{- $scheduling := include "outrigger.nonVoterScheduling" . | fromYaml }}
      {{- range $key, $value := include "outrigger.scheduling" $observers | fromYaml }}
      {{- $_ := set $scheduling $key $value }}
      {{- end }}
      {{- include "outrigger.scheduling" $scheduling | nindent 6 }}
      {{- if $hasApplication }}
      initContainers:
        {{- $hasNoDiskLimit := not (get ((.Values.application.resources).limits | default dict) "ephemeral-storage") }}
        {{- include "outrigger.observerSidecar" (set (pick . "Values" "Release" "Chart") "OthersHaveNoDiskLimit" $hasNoDiskLimit) | nindent 8 }}
      containers:
        {{- include "outrigger.application" . | nindent 8 }}
      {{- else }}
      containers:
        {{- include "outrigger.asObserver" (list . "outrigger.node") | nindent 8 }}
      {{- end }}
      volumes:
        {{- include "outrigger.observerVolumes" . | nindent 8 }}
        {{- if include "outrigger.needsTmp" . }}
        - { name: outrigger-tmp, emptyDir: {} }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- if ($observers.autoscaling).enabled }}
{{- $scaling := merge dict $observers.autoscaling (dict "minReplicas" 2 "maxReplicas" 10 "targetCPUUtilizationPercentage" 80) }}
{{- if gt (int $scaling.minReplicas) (int $scaling.maxReplicas) }}
{{- fail (printf "observers.autoscaling.maxReplicas: got %d, want minReplicas (%d) or more" (int $scaling.maxReplicas) (int $scaling.minReplicas)) }}
{{- end }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ $name }} }
  minReplicas: {{ $scaling.minReplicas }}
  maxReplicas: {{ $scaling.maxReplicas }}
  metrics:
    {{- with $scaling.metrics }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    - type: ContainerResource
      containerResource:
        name: cpu
        container: {{ empty $hasApplication | ternary "outrigger" "application" }}
        target: { type: Utilization, averageUtilization: {{ $scaling.targetCPUUtilizationPercentage }} }
    {{- end }}
  {{- with $scaling.behavior }}
  behavior: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
