{{/* Not empty if there is something to run beside the node. A command or arguments alone run in Outrigger's own image. */}}
{{- define "outrigger.hasApplication" -}}
{{- with .Values.application }}{{ if or .image .command .args }}true{{ end }}{{ end -}}
{{- end -}}

{{/*
The application's container, in the StatefulSet or in the Deployment.

Without an application it is needed only with hooks: `outrigger-join` makes the node an init container, and a pod needs an ordinary one.
That placeholder watches a namespace that nobody uses, so it prints nothing.
*/}}
{{- define "outrigger.application" -}}
{{- with .Values.application -}}
- name: application
  image: {{ default (include "outrigger.image" $) .image }}
  imagePullPolicy: {{ .imagePullPolicy }}
  {{- with .command }}
  command: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with empty (include "outrigger.hasApplication" $) | ternary (list "watch" "--ns=placeholder") .args }}
  args: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- $given := list }}
  {{- range .env }}{{ $given = append $given .name }}{{ end }}
  env:
    {{- range include "outrigger.applicationEnv" $ | fromYamlArray }}
    {{- if or (not (has .name $given)) (include "outrigger.runsWithDuplicate" (list $ .name)) }}
    {{- toYaml (list .) | nindent 4 }}
    {{- end }}
    {{- end }}
    {{- with .env }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- range $key := list "envFrom" "ports" "resources" "livenessProbe" "readinessProbe" "startupProbe" }}
  {{- with index $.Values.application $key }}
  {{ $key }}: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- end }}
  securityContext: {{- include "outrigger.applicationSecurityContext" $ | nindent 4 }}
  volumeMounts:
    {{- include "outrigger.applicationVolumeMounts" $ | nindent 4 }}
    {{- if include "outrigger.needsTmp" $ }}
    - { name: outrigger-tmp, mountPath: /tmp }
    {{- end }}
    {{- with .volumeMounts }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end -}}

{{/* Not empty if the application could not write to /tmp otherwise. */}}
{{- define "outrigger.needsTmp" -}}
{{- $application := .Values.application -}}
{{- $paths := list -}}
{{- range $application.volumeMounts }}{{ $paths = append $paths (clean .mountPath) }}{{ end -}}
{{- $isReadOnly := (include "outrigger.applicationSecurityContext" . | fromYaml).readOnlyRootFilesystem -}}
{{- if and (include "outrigger.hasApplication" .) $isReadOnly (dig "tmp" true $application) (not (has "/tmp" $paths)) }}true{{ end -}}
{{- end -}}

{{/*
Takes a scope and a variable's name. Not empty if the running application has it twice, as charts before 0.4.0 wrote it. It then has to stay
so, and the later one counts: a patch that removes one of them removes both.
*/}}
{{- define "outrigger.runsWithDuplicate" -}}
{{- $scope := first . -}}
{{- $workload := list "StatefulSet" (include "outrigger.workloadName" $scope) -}}
{{- if ($scope.Values.observers).enabled }}{{ $workload = list "Deployment" (printf "%s-app" (include "outrigger.fullname" $scope)) }}{{ end -}}
{{- range lookup "apps/v1" (first $workload) $scope.Release.Namespace (last $workload) | dig "spec" "template" "spec" "containers" list -}}
{{- $count := 0 -}}
{{- range .env }}{{ if eq .name (last $) }}{{ $count = add1 $count }}{{ end }}{{ end -}}
{{- if and (eq .name "application") (gt $count 1) }}true{{ end -}}
{{- end -}}
{{- end -}}
