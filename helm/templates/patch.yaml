{{- include "outrigger.applyPreset" . -}}
{{- with (.Values.injection).patchContainers }}
{{- /* Such a pod's service account has none of the chart's rights, so its sidecar gets no token. */}}
{{- $scope := dict "Values" (set (omit $.Values "scaling") "scaling" dict) "Release" $.Release "Chart" $.Chart }}
{{- /* A merge removes nothing by itself. So these parts replace those of an earlier patch, or the application's variable. */}}
{{- $replace := dict "$patch" "replace" }}
{{- $sidecar := include "outrigger.observerSidecar" $scope | fromYamlArray | first }}
{{- $_ := merge $sidecar.resources $replace }}
{{- range $list := list "env" "volumeMounts" }}{{ $_ := set $sidecar $list (append (get $sidecar $list) $replace) }}{{ end }}
{{- $volumes := include "outrigger.observerVolumes" $scope | fromYamlArray }}
{{- range $volumes }}{{ if hasKey . "emptyDir" }}{{ $_ := merge .emptyDir $replace }}{{ end }}{{ end }}
{{- $env := include "outrigger.applicationEnv" $ | fromYamlArray }}
{{- range $env }}{{ $_ := set . (hasKey . "value" | ternary "valueFrom" "value") nil }}{{ end }}
# Strategic merge patches that add an observer to a workload's pods, each under the name of the container that gets the socket.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outrigger.fullname" $ }}-patch
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "outrigger.labels" $ | nindent 4 }}
data:
  {{- range . }}
  {{ quote . }}: |
    spec:
      template:
        metadata:
          labels: {{- include "outrigger.observerPodLabels" $ | nindent 12 }}
          # If the pod has its own list of safe-to-evict-local-volumes, add that to the one below.
          annotations: {{- include "outrigger.observerPodAnnotations" $ | nindent 12 }}
        spec:
          {{- with $.Values.podSecurityContext.fsGroup }}
          # The sidecar needs an fsGroup, of any number. Delete the next line if the pod has its own.
          securityContext: { fsGroup: {{ int . }} }
          {{- end }}
          {{- with $.Values.imagePullSecrets }}
          imagePullSecrets: {{- toYaml . | nindent 12 }}
          {{- end }}
          initContainers: {{- toYaml (list $sidecar) | nindent 12 }}
          containers:
            - name: {{ quote . }}
              env: {{- toYaml $env | nindent 16 }}
              volumeMounts: {{- include "outrigger.applicationVolumeMounts" $ | nindent 16 }}
          volumes: {{- toYaml $volumes | nindent 12 }}
  {{- end }}
{{- end }}
