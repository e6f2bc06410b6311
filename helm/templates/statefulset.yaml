{{- include "outrigger.applyPreset" . -}}
{{- if .Values.workload.create }}
{{- $hasApplication := and (not (.Values.observers).enabled) (or (include "outrigger.hasApplication" .) (include "outrigger.join" .)) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "outrigger.workloadName" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "outrigger.serviceName" . }}
  # All at once: no pod is ready before a majority is there, so none could wait for the one before it. Upgrades still go one by one.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: {{- include "outrigger.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "outrigger.podLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        {{- if $hasApplication }}
        kubectl.kubernetes.io/default-container: application
        {{- $skip := "eks.amazonaws.com/skip-containers" }}
        {{- if and (hasPrefix "s3:" ((.Values.backup).to | default "")) (not .Values.backup.credentialsSecret) (not (hasKey (.Values.podAnnotations | default dict) $skip)) }}
        # EKS would give the backups' role to every container.
        {{ $skip }}: application,outrigger-join
        {{- end }}
        {{- end }}
        {{- include "outrigger.podAnnotations" . | nindent 8 }}
        {{- with include "outrigger.withEvictableVolumes" (list .Values.podAnnotations (and .Values.persistence.enabled (include "outrigger.needsTmp" .) "outrigger-tmp")) }}
        {{- . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "outrigger.podSpec" . | nindent 6 }}
      {{- include "outrigger.scheduling" .Values | nindent 6 }}
      {{- if $hasApplication }}
      initContainers:
        {{- include "outrigger.sidecar" . | nindent 8 }}
      containers:
        {{- include "outrigger.application" . | nindent 8 }}
      {{- else }}
      containers:
        {{- include "outrigger.node" . | nindent 8 }}
      {{- end }}
      volumes:
        {{- include "outrigger.volumes" . | nindent 8 }}
        {{- if and $hasApplication (include "outrigger.needsTmp" .) }}
        - { name: outrigger-tmp, emptyDir: {} }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates: {{- include "outrigger.volumeClaimTemplates" . | nindent 4 }}
{{- end }}
