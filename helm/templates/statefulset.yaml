{{- if .Values.workload.create }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "outrigger.workloadName" . }}
  namespace: {{ .Release.Namespace }}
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
        kubectl.kubernetes.io/default-container: application
        {{- include "outrigger.podAnnotations" . | nindent 8 }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "outrigger.podSpec" . | nindent 6 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        {{- include "outrigger.sidecar" . | nindent 8 }}
      containers:
        {{- with .Values.application }}
        - name: application
          image: {{ default (include "outrigger.image" $) .image }}
          imagePullPolicy: {{ .imagePullPolicy }}
          {{- with .command }}
          command: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- /* Under rules of access the placeholder prints no client's data into the log. */}}
          {{- $watch := empty ($.Values.access).rules | ternary (list "watch") (list "watch" "--ns=placeholder") }}
          {{- with (or .args (and (not .image) (not .command) $watch)) }}
          args: {{- toYaml . | nindent 12 }}
          {{- end }}
          env:
            {{- include "outrigger.applicationEnv" $ | nindent 12 }}
            {{- with .env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- range $key := list "envFrom" "ports" "resources" "livenessProbe" "readinessProbe" "startupProbe" }}
          {{- with index $.Values.application $key }}
          {{ $key }}: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- end }}
          securityContext: {{- include "outrigger.applicationSecurityContext" $ | nindent 12 }}
          volumeMounts:
            {{- include "outrigger.applicationVolumeMounts" $ | nindent 12 }}
            {{- with .volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- end }}
      volumes:
        {{- include "outrigger.volumes" . | nindent 8 }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates: {{- include "outrigger.volumeClaimTemplates" . | nindent 4 }}
{{- end }}
