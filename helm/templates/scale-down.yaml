{{- include "outrigger.applyPreset" . -}}
{{- if and .Values.scaling.enabled .Values.replicas (include "outrigger.usesHooks" .) }}
{{- $name := printf "%s-scale-down" (include "outrigger.fullname" .) }}
{{- $stays := printf "%s-0" (include "outrigger.workloadName" .) }}
{{- /* An upgrade that takes no pods away asks nothing of the cluster: it may be the one that repairs it. A rollback goes by what was
rendered long before, so it always asks. */}}
{{- $hook := "pre-rollback" }}
{{- if gt (int (include "outrigger.previousReplicas" .)) (int .Values.replicas) }}
{{- $hook = "pre-upgrade,pre-rollback" }}
{{- end }}
# Before pods go, the cluster lets go of them, the highest number first, one at a time; this is asked of pod 0, which always stays, and
# returns when it is done. Where it fails, for want of a majority say, the upgrade ends there, with all pods still running.
# `kubectl scale` goes past this.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  - { apiGroups: [""], resources: [pods], resourceNames: [{{ $stays }}], verbs: [get] }
  - { apiGroups: [""], resources: [pods/exec], resourceNames: [{{ $stays }}], verbs: [create, get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  ttlSecondsAfterFinished: 86400
  activeDeadlineSeconds: {{ .Values.scaling.timeoutSeconds }}
  template:
    metadata:
      labels: {{- toYaml (merge (dict "app.kubernetes.io/component" "scale-down") .Values.podLabels) | nindent 8 }}
      annotations: {{- toYaml .Values.podAnnotations | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      # With OnFailure, Kubernetes would delete the failed pod and its log.
      restartPolicy: Never
      {{- include "outrigger.nonVoterScheduling" . | nindent 6 }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      containers:
        - name: remove
          {{- $server := semver .Capabilities.KubeVersion.Version }}
          image: {{ .Values.scaling.kubectlImage | default (printf "registry.k8s.io/kubectl:v%d.%d.0" $server.Major $server.Minor) }}
          command: [kubectl]
          args:
            - exec
            - --namespace={{ .Release.Namespace }}
            - {{ $stays }}
            - --container=outrigger
            - "--"
            - /usr/bin/outrigger
            - cluster
            - remove
            - {{ include "outrigger.workloadName" . }}-{{ .Values.replicas }}
            - --and-higher
            - --within={{ .Values.scaling.timeoutSeconds }}s
          resources: {{- toYaml .Values.sidecar.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.containerSecurityContext | nindent 12 }}
{{- end }}
