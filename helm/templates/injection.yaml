{{- include "outrigger.applyPreset" . -}}
{{- if (.Values.injection).enabled }}
{{- $version := "" }}
{{- range list "v1alpha1" "v1beta1" "v1" }}
{{- if $.Capabilities.APIVersions.Has (printf "admissionregistration.k8s.io/%s/MutatingAdmissionPolicy" .) }}
{{- $version = . }}
{{- end }}
{{- end }}
{{- /* Without a cluster, Helm knows no kinds at all. */}}
{{- if and (not $version) (.Capabilities.APIVersions.Has "apps/v1/StatefulSet") }}
{{- fail "injection.enabled: this cluster has no MutatingAdmissionPolicy. It takes Kubernetes 1.36, or 1.34 with that feature gate and admissionregistration.k8s.io/v1beta1. Use injection.patchContainers, observers.enabled or outrigger.observerSidecar instead" }}
{{- end }}
{{- $version = $version | default (semverCompare ">=1.36.0-0" .Capabilities.KubeVersion.Version | ternary "v1" "v1beta1") }}
{{- $name := printf "%s.%s" (include "outrigger.fullname" .) .Release.Namespace }}
{{- /* Such a pod's service account has none of the chart's rights, so its sidecar gets no token. */}}
{{- $scope := dict "Values" (set (omit .Values "scaling") "scaling" dict) "Release" .Release "Chart" .Chart }}
{{- $sidecar := include "outrigger.observerSidecar" $scope | fromYamlArray | first }}
{{- $besideNoDiskLimit := include "outrigger.observerSidecar" (set (pick $scope "Values" "Release" "Chart") "OthersHaveNoDiskLimit" true) | fromYamlArray | first }}
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  reinvocationPolicy: Never
  matchConstraints:
    # The key and the configuration are in this namespace alone.
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ quote .Release.Namespace }} }
    objectSelector:
      matchLabels: { outrigger/inject: {{ quote .Release.Name }} }
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }
  matchConditions:
    - name: has-no-sidecar
      expression: '!has(object.spec.volumes) || !object.spec.volumes.exists(v, v.name == "outrigger-socket")'
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        # A JSON patch adds to lists that exist. The application's own variables stay, and can refer to ours, which come first.
        expression: >-
          [JSONPatch{op: "add", path: "/metadata/labels/outrigger~1observer-of", value: {{ include "outrigger.fullname" . | quote }}}]
          {{- range $field, $empty := dict "initContainers" "[]" "volumes" "[]" "imagePullSecrets" "[]" "securityContext" "{}" }}
          + (has(object.spec.{{ $field }}) ? [] : [JSONPatch{op: "add", path: "/spec/{{ $field }}", value: {{ $empty }}}])
          {{- end }}
          {{- with .Values.podSecurityContext.fsGroup }}
          + (object.spec.?securityContext.?fsGroup.hasValue() ? []
          : [JSONPatch{op: "add", path: "/spec/securityContext/fsGroup", value: {{ int . }}}])
          {{- end }}
          {{- $evictionKey := include "outrigger.evictionKey" . }}
          + (has(object.metadata.annotations) ? [] : [JSONPatch{op: "add", path: "/metadata/annotations", value: {}}])
          + [JSONPatch{op: "add", path: "/metadata/annotations/{{ replace "/" "~1" $evictionKey }}",
          value: object.metadata.?annotations[?{{ quote $evictionKey }}].optMap(names, names + ",").orValue("") + {{ include "outrigger.dataVolumeName" . | quote }}}]
          {{- range .Values.imagePullSecrets }}
          + (object.spec.?imagePullSecrets.orValue([]).exists(s, s.name == {{ quote .name }}) ? []
          : [JSONPatch{op: "add", path: "/spec/imagePullSecrets/-", value: {{ include "outrigger.cel" . }}}])
          {{- end }}
          {{- range $list := list "containers" "initContainers" }}
          {{- range $field, $template := dict "env" "outrigger.applicationEnv" "volumeMounts" "outrigger.applicationVolumeMounts" }}
          + object.spec.?{{ $list }}.orValue([]).transformList(i, c, !has(c.{{ $field }}),
          JSONPatch{op: "add", path: "/spec/{{ $list }}/" + string(i) + "/{{ $field }}", value: []})
          {{- range include $template $ | fromYamlArray | reverse }}
          + object.spec.?{{ $list }}.orValue([]).transformList(i, c, !c.?{{ $field }}.orValue([]).exists(e, e.name == {{ quote .name }}),
          JSONPatch{op: "add", path: "/spec/{{ $list }}/" + string(i) + "/{{ $field }}/0", value: {{ include "outrigger.cel" . }}})
          {{- end }}
          {{- end }}
          {{- end }}
          {{- range include "outrigger.observerVolumes" $scope | fromYamlArray }}
          {{- $volume := include "outrigger.cel" . }}
          {{- /* cert-manager's driver has to know the pod's own group. */}}
          {{- $volume = regexReplaceAll `fs-group": dyn\("([0-9]+)"\)` $volume `fs-group": dyn(string(object.spec.?securityContext.?fsGroup.orValue(${1})))` }}
          + [JSONPatch{op: "add", path: "/spec/volumes/-", value: {{ $volume }}}]
          {{- end }}
          + [JSONPatch{op: "add", path: "/spec/initContainers/0",
          value: {{ include "outrigger.cel" $sidecar }}}]
          + ((object.spec.containers + object.spec.?initContainers.orValue([])).exists(c, c.?resources.?limits[?"ephemeral-storage"].hasValue()) ? []
          : [JSONPatch{op: "replace", path: "/spec/initContainers/0/resources", value: {{ include "outrigger.cel" $besideNoDiskLimit.resources }}}])
---
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
{{- end }}
