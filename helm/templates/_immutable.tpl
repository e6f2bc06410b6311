{{/*
The key and the record of the founding are immutable. A kubelet never reads such an object again while one of its pods refers to it, so
new pods would get the content of a deleted one of the same name. If the object is made while such a pod lives, pods therefore use a copy
under a new name, which the original remembers.

Takes a scope, a kind and a name, and gives the name for pods. It is noted in .Release, which all templates share, so that they agree.
*/}}
{{- define "outrigger.nameForPods" -}}
{{- $release := (first .).Release -}}
{{- $name := last . -}}
{{- $note := printf "outrigger/%s" $name -}}
{{- if not (hasKey $release $note) -}}
{{- $chosen := $name -}}
{{- with lookup "v1" (index . 1) $release.Namespace $name -}}
{{- $chosen = dig "metadata" "annotations" "outrigger/copy" $name . -}}
{{- else -}}
{{- if not (first .).Values.skipChecks -}}
{{- if contains (quote $name) (toJson (lookup "v1" "Pod" $release.Namespace "")) -}}
{{- $chosen = printf "%s-%s" $name (randAlphaNum 6 | lower) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $_ := set $release $note $chosen -}}
{{- end -}}
{{- get $release $note -}}
{{- end -}}

{{/* Takes a scope, a kind, a name and the data. Renders the object, and its copy if pods use one. */}}
{{- define "outrigger.immutable" -}}
{{- $scope := first . -}}
{{- $kind := index . 1 -}}
{{- $original := index . 2 -}}
{{- $copy := include "outrigger.nameForPods" (initial .) -}}
{{- range $name := uniq (list $original $copy) }}
{{- $annotations := dict }}
{{- if eq $name $original }}{{ $annotations = (include "outrigger.keep" $scope | fromYaml).annotations | default dict }}{{ end }}
{{- if ne $name $copy }}{{ $_ := set $annotations "outrigger/copy" $copy }}{{ end }}
---
apiVersion: v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  namespace: {{ quote $scope.Release.Namespace }}
  labels: {{- include "outrigger.labels" $scope | nindent 4 }}
  {{- with $annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- if eq $kind "Secret" }}
type: Opaque
{{- end }}
immutable: true
data: {{- toYaml (last $) | nindent 2 }}
{{- end }}
{{- end -}}
