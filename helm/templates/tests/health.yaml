{{- include "outrigger.applyPreset" . -}}
{{- $name := include "outrigger.fullname" . }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-health
  namespace: {{ quote .Release.Namespace }}
  # The NetworkPolicy lets this pod in by `outrigger/test-of`.
  labels: {{- toYaml (merge (dict "app.kubernetes.io/component" "test" "outrigger/test-of" $name) .Values.podLabels) | nindent 4 }}
  annotations:
    helm.sh/hook: test
    # It stays until the next test, for `helm test --logs`.
    helm.sh/hook-delete-policy: before-hook-creation
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "outrigger.observerPodSpec" . | nindent 2 }}
  {{- include "outrigger.nonVoterScheduling" . | nindent 2 }}
  {{- if and .Values.replicas (include "outrigger.usesHooks" .) }}
  containers:
    # All that an image that prints 0.1.0 can ask: is every node ready?
    {{- range until (int .Values.replicas) }}
    - name: node-{{ . }}
      image: {{ include "outrigger.image" $ }}
      imagePullPolicy: {{ $.Values.image.pullPolicy }}
      args: [health, "--admin={{ include "outrigger.workloadName" $ }}-{{ . }}.{{ include "outrigger.serviceName" $ }}:9464"]
      resources: {{- toYaml $.Values.sidecar.resources | nindent 8 }}
      securityContext: {{- toYaml $.Values.containerSecurityContext | nindent 8 }}
    {{- end }}
  {{- else }}
  {{- /* It writes through an observer that has no other client, and so needs no rules and no tokens. */}}
  {{- $values := deepCopy (omit .Values "access" "redisUrl") }}
  {{- $env := list (dict "name" "OUTRIGGER__ACCESS__RULES" "value" "[]") }}
  {{- range .Values.sidecar.env }}
  {{- if hasPrefix "OUTRIGGER__CLUSTER__" .name }}{{ $env = append $env . }}{{ end }}
  {{- end }}
  {{- $_ := unset $values.sidecar "env" }}
  {{- $_ = set $values.log "level" "error" }}
  {{- $disk := dict "emptyDirSizeLimit" (include "outrigger.observerDiskBound" . | default "0") }}
  {{- $_ = set $values "observers" (dict "sidecar" (merge (dict "startApplicationWhen" "live" "env" $env "resources" .Values.sidecar.resources) $disk)) }}
  {{- $scope := dict "Values" $values "Release" .Release "Chart" .Chart }}
  initContainers: {{- include "outrigger.observerSidecar" $scope | nindent 4 }}
  containers:
    - name: check
      image: {{ include "outrigger.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [cluster, check, --admin-port=9464, --within={{ (.Values.test).timeoutSeconds | default 120 }}s]
      env: {{- include "outrigger.applicationEnv" $scope | nindent 8 }}
      terminationMessagePolicy: FallbackToLogsOnError
      resources: {{- toYaml .Values.sidecar.resources | nindent 8 }}
      securityContext: {{- toYaml .Values.containerSecurityContext | nindent 8 }}
      volumeMounts: {{- include "outrigger.applicationVolumeMounts" . | nindent 8 }}
  volumes: {{- include "outrigger.observerVolumes" $scope | nindent 4 }}
  {{- end }}
