{{/*
Fills in the values that `preset` stands for, where the user has set none. Renders nothing.

It changes `.Values`, which all templates share. Helm promises no order among them, so each one that reads such a value begins with this.
The preset is cleared afterwards, or it would come back in a scope that has left a value out on purpose.
*/}}
{{- define "outrigger.applyPreset" -}}
{{- if eq (.Values.preset | default "") "redis" -}}
{{- $runsApplication := and .Values.workload.create (include "outrigger.hasApplication" .) -}}
{{- range $path, $value := dict
  "observers.enabled" (not (empty $runsApplication))
  "application.service.enabled" (not (or (empty $runsApplication) (empty .Values.application.ports)))
  "redisPort" 6379
  "access.protectVoters" true
  "observers.copySizeMax" "0B"
  "observers.sidecar.emptyDirSizeLimit" (include "outrigger.givenDiskSize" . | empty | ternary "256Mi" "")
  "observers.sidecar.readyWithoutQuorum" true -}}
{{- $names := splitList "." $path -}}
{{- $table := $.Values -}}
{{- range initial $names -}}
{{- $table = get (set $table . (get $table . | default dict)) . -}}
{{- end -}}
{{- if kindIs "invalid" (index $table (last $names)) -}}
{{- $_ := set $table (last $names) $value -}}
{{- end -}}
{{- end -}}
{{- $_ := set .Values "preset" "" -}}
{{- end -}}
{{- end -}}
