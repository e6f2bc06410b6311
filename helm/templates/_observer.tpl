{{/*
The sidecar for a Deployment, a Job or a DaemonSet: an observer, which has no vote and keeps its copies in an emptyDir. With this chart as
a dependency, which runs the voters:

  template:
    metadata:
      labels: {{- include "outrigger.observerPodLabels" .Subcharts.outrigger | nindent 8 }}
      annotations: {{- include "outrigger.observerPodAnnotations" .Subcharts.outrigger | nindent 8 }}
    spec:
      {{- include "outrigger.observerPodSpec" .Subcharts.outrigger | nindent 6 }}
      initContainers: {{- include "outrigger.observerSidecar" .Subcharts.outrigger | nindent 8 }}
      containers:
        - name: app
          env: {{- include "outrigger.applicationEnv" .Subcharts.outrigger | nindent 12 }}
          volumeMounts: {{- include "outrigger.applicationVolumeMounts" .Subcharts.outrigger | nindent 12 }}
      volumes: {{- include "outrigger.observerVolumes" .Subcharts.outrigger | nindent 8 }}

A pod that leaves `outrigger.observerPodSpec` out needs an `fsGroup`, of any number.
*/}}

{{- define "outrigger.observerSidecar" -}}
{{ include "outrigger.asObserver" (list . "outrigger.node") }}
  restartPolicy: Always
{{- end -}}

{{- define "outrigger.observerVolumes" -}}
{{ include "outrigger.asObserver" (list . "outrigger.volumes") }}
{{- end -}}

{{/* None of the voters' labels: their Services and their budget must not count these pods. */}}
{{- define "outrigger.observerPodLabels" -}}
outrigger/observer-of: {{ include "outrigger.fullname" . }}
{{- end -}}

{{/* The chart cannot see a list of evictable volumes that such a pod has, so it takes the one in `observers.podAnnotations`. */}}
{{- define "outrigger.observerPodAnnotations" -}}
{{ include "outrigger.asObserver" (list . "outrigger.podAnnotations") }}
{{- $given := pick ((.Values.observers).podAnnotations | default dict) (include "outrigger.evictionKey" .) }}
{{ include "outrigger.withEvictableVolumes" (list $given (include "outrigger.dataVolumeName" .)) }}
{{- end -}}

{{- define "outrigger.observerPodSpec" -}}
serviceAccountName: {{ include "outrigger.observerServiceAccountName" . }}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- end -}}

{{/* Not the voters', which may have the backups' role. */}}
{{- define "outrigger.observerServiceAccountName" -}}
{{- $made := empty .Values.serviceAccount.create | ternary "default" (printf "%s-observer" (include "outrigger.fullname" .)) -}}
{{- default $made ((.Values.observers).serviceAccount).existingName -}}
{{- end -}}

{{/* Of the pods of this chart's own Deployment. */}}
{{- define "outrigger.deploymentSelectorLabels" -}}
app.kubernetes.io/name: {{ include "outrigger.name" . }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{ include "outrigger.observerPodLabels" . }}
{{- end -}}

{{/* The ephemeral-storage that the user has given the observers' sidecar as a limit or a request, or else the voters' as a limit. */}}
{{- define "outrigger.givenDiskSize" -}}
{{- $own := ((.Values.observers).sidecar).resources | default dict -}}
{{- $given := merge dict ($own.limits | default dict) ($own.requests | default dict) ((.Values.sidecar.resources).limits | default dict) -}}
{{- $size := get $given "ephemeral-storage" | toString -}}
{{- /* The node reads no exponent, and Helm writes a large number with one. */ -}}
{{- regexMatch "[eE][-+0-9]" $size | ternary (float64 $size | int64) $size -}}
{{- end -}}

{{/* The size of an observer's emptyDir. Empty: no limit. */}}
{{- define "outrigger.observerDiskBound" -}}
{{- $bound := coalesce ((.Values.observers).sidecar).emptyDirSizeLimit (include "outrigger.givenDiskSize" .) "1Gi" -}}
{{- if regexFind "^[0-9.]+" $bound | float64 }}{{ $bound }}{{ end -}}
{{- end -}}

{{/*
Takes a scope and the name of a template, and renders that with an observer's values. The scope has `OthersHaveNoDiskLimit` if the pod
has other containers, and none of them has a limit of ephemeral-storage.
*/}}
{{- define "outrigger.asObserver" -}}
{{- $scope := first . -}}
{{- include "outrigger.applyPreset" $scope -}}
{{- $values := deepCopy (omit $scope.Values "backup" "redisService") -}}
{{- $own := ($values.observers).sidecar | default dict -}}
{{- /* An observer makes no backups and gets no credentials. But its first write would keep a new cluster from filling itself, so it
has to wait as the voters do. The path is never opened. */ -}}
{{- if and ($scope.Values.backup).to $scope.Values.backup.restoreIfNew -}}
{{- $_ := set $values "backup" (dict "to" "/the-voters-backups" "restoreIfNew" true) -}}
{{- end -}}
{{- $ownEnv := $own.env | default list -}}
{{- $size := ($values.observers).copySizeMax -}}
{{- /* A number is bytes. Helm would take 0 for unset, and write a large one with an exponent. */ -}}
{{- if not (or (kindIs "invalid" $size) (typeIs "string" $size)) -}}
{{- $size = printf "%dB" (int64 $size) -}}
{{- end -}}
{{- if and $size (not (include "outrigger.hasVariable" (list $ownEnv "OUTRIGGER__STORE__COPY_SIZE_MAX"))) -}}
{{- $ownEnv = append $ownEnv (dict "name" "OUTRIGGER__STORE__COPY_SIZE_MAX" "value" $size) -}}
{{- end -}}
{{- $shards := ($values.observers).copyShards -}}
{{- if and $shards (not (include "outrigger.hasVariable" (list $ownEnv "OUTRIGGER__STORE__COPY_SHARDS"))) -}}
{{- $ownEnv = append $ownEnv (dict "name" "OUTRIGGER__STORE__COPY_SHARDS" "value" (join "," $shards)) -}}
{{- end -}}
{{- $env := list -}}
{{- range $values.sidecar.env -}}
{{- if and (regexMatch "^OUTRIGGER__(ACCESS|LIMITS|STORE|TIMEOUTS|CLUSTER)__" .name) (not (include "outrigger.hasVariable" (list $ownEnv .name))) -}}
{{- $env = append $env . -}}
{{- end -}}
{{- end -}}
{{- /* A resource that the user names has only what they say of it: a default limit could lie below their request. */ -}}
{{- $resources := $own.resources | default dict -}}
{{- $named := keys ($resources.requests | default dict) ($resources.limits | default dict) -}}
{{- range $kind, $defaults := dict "requests" (dict "cpu" "50m" "memory" "64Mi") "limits" ($values.sidecar.resources).limits -}}
{{- $amounts := get $resources $kind | default dict -}}
{{- range $name, $amount := $defaults }}{{ if not (has $name $named) }}{{ $_ := set $amounts $name $amount }}{{ end }}{{ end -}}
{{- $_ := set $resources $kind $amounts -}}
{{- end -}}
{{- $diskBound := include "outrigger.observerDiskBound" $scope -}}
{{- $ownDiskRequest := get $resources.requests "ephemeral-storage" -}}
{{- $hasOwnDiskLimit := and (has "ephemeral-storage" $named) (hasKey $resources.limits "ephemeral-storage") -}}
{{- /* A request beside a size may lie above it, and no limit may be below its request. */ -}}
{{- if and $diskBound (not $hasOwnDiskLimit) (or (not $ownDiskRequest) (not $own.emptyDirSizeLimit) (eq (toString $ownDiskRequest) $diskBound)) -}}
{{- $_ := set $resources.requests "ephemeral-storage" $diskBound -}}
{{- /* Once one container has a limit, the kubelet holds the whole pod to the sum of the limits. */ -}}
{{- $byDefault := or (not $scope.OthersHaveNoDiskLimit) (hasKey $resources.limits "ephemeral-storage") -}}
{{- $_ = unset $resources.limits "ephemeral-storage" -}}
{{- if kindIs "bool" $own.declaresDiskLimit | ternary $own.declaresDiskLimit $byDefault -}}
{{- $_ = set $resources.limits "ephemeral-storage" $diskBound -}}
{{- end -}}
{{- end -}}
{{- $_ := set $values "sidecar" (dict
  "startApplicationWhen" ($own.startApplicationWhen | default "ready")
  "readyWithoutQuorum" $own.readyWithoutQuorum
  "resources" $resources
  "env" (concat $env $ownEnv)
  "volumeMounts" $own.volumeMounts) -}}
{{- $_ = set $values "persistence" (dict "emptyDirSizeLimit" $diskBound) -}}
{{- /* The pod's user is anybody's, and many images run as 65532:65532. A group of its own keeps the chart's rule of access to the sidecar. */ -}}
{{- $context := mergeOverwrite (pick $values.podSecurityContext "runAsNonRoot" "runAsUser" "seccompProfile") $values.containerSecurityContext -}}
{{- $_ = set $values "containerSecurityContext" (set $context "runAsGroup" 65531) -}}
{{- include (last .) (dict "Values" $values "Release" $scope.Release "Chart" $scope.Chart "IsObserver" true) -}}
{{- end -}}
