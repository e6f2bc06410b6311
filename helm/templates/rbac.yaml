{{- include "outrigger.applyPreset" . -}}
{{- if and (include "outrigger.readsApi" .) (dig "create" true (.Values.rbac | default dict)) }}
{{- $name := printf "%s-nodes" (include "outrigger.fullname" .) }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
rules:
  # How many pods are to vote.
  - { apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ include "outrigger.workloadName" . | quote }}], verbs: [get] }
  {{- /* Every pod of the namespace may be `default`, and a pod's spec may hold what is not for all of them. */}}
  {{- if ne (include "outrigger.serviceAccountName" .) "default" }}
  # Where the first voters are, until DNS knows.
  - { apiGroups: [""], resources: [pods], resourceNames: {{ include "outrigger.voters" . | splitList "," | toJson }}, verbs: [get] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  {{- range prepend (without (list (include "outrigger.observerServiceAccountName" .)) "default") (include "outrigger.serviceAccountName" .) | uniq }}
  - { kind: ServiceAccount, name: {{ . }}, namespace: {{ quote $.Release.Namespace }} }
  {{- end }}
{{- end }}
