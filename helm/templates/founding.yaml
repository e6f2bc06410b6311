{{- /* How the cluster was founded. Written once; that it is immutable makes Kubernetes itself refuse a chart that would change it while the
cluster runs. */}}
{{- $data := dict "id" (include "outrigger.clusterId" .) "initialReplicas" (include "outrigger.initialReplicas" .) "voters" (include "outrigger.voters" .) }}
{{- include "outrigger.immutable" (list . "ConfigMap" (include "outrigger.foundingName" .) $data) }}
