{{/*
What an earlier revision or installation has left in the namespace, as JSON. In `helm template` every lookup is empty, even
that of a list. The result is cached, because each lookup calls the API server.
*/}}
{{- define "distribkv.found" -}}
{{- if not (hasKey . "distribkvFound") -}}
{{- $name := include "distribkv.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $claims := lookup "v1" "PersistentVolumeClaim" $namespace "" -}}
{{- $found := dict "canLookUp" (not (empty $claims)) -}}
{{- range $claims.items -}}
{{- if regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name -}}
{{- $_ := set $found "hasClaims" true -}}
{{- if ge (trimPrefix (printf "data-%s-" $name) .metadata.name | atoi) (int $.Values.replicas) -}}
{{- $_ := set $found "surplusClaim" .metadata.name -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $_ := set $found "isFounded" (not (empty (lookup "v1" "ConfigMap" $namespace (print $name "-founded")))) -}}
{{- with lookup "apps/v1" "StatefulSet" $namespace $name -}}
{{- $_ := set $found "hasPods" true -}}
{{- $_ := set $found "hasGenerated" (toJson .spec.template.spec.volumes | contains (print $name "-peer" | quote)) -}}
{{- else -}}
{{- $_ := set $found "hasGenerated" (not (empty (lookup "v1" "Secret" $namespace (print $name "-peer-ca")))) -}}
{{- end -}}
{{- $_ := set . "distribkvFound" $found -}}
{{- end -}}
{{ toJson .distribkvFound }}
{{- end -}}

{{- define "distribkv.clusterState" -}}
{{- $found := include "distribkv.found" . | fromJson -}}
{{- if (.Values.restore).from -}}
new
{{- else if .Values.initialClusterState -}}
{{ .Values.initialClusterState }}
{{- else if or .Release.IsUpgrade $found.surplusClaim (and $found.isFounded $found.hasClaims) -}}
existing
{{- else -}}
new
{{- end -}}
{{- end -}}

{{/* Founders need only each other, so they must not start while the cluster may have further members. */}}
{{- define "distribkv.checkFounding" -}}
{{- $found := include "distribkv.found" . | fromJson -}}
{{- if and (eq (include "distribkv.clusterState" .) "new") (not (.Values.restore).from) -}}
{{- /* Three founders all need each other. Four of five do not, and could found a cluster beside the fifth. */ -}}
{{- if gt (int .Values.replicas) 3 -}}
{{- fail "a new cluster has at most 3 replicas. Install 3, then scale up with initialClusterState=existing" -}}
{{- else if $found.surplusClaim -}}
{{- fail (printf "the claim %s may belong to a member: set initialClusterState=existing, or delete the claim" $found.surplusClaim) -}}
{{- else if and $found.isFounded (or $found.hasClaims .Release.IsUpgrade) -}}
{{- $command := printf "kubectl -n %s delete configmap %s-founded" .Release.Namespace (include "distribkv.name" .) -}}
{{- fail (print "this release has a cluster: set initialClusterState=existing. If it has never been ready, first run: " $command) -}}
{{- end -}}
{{- end -}}
{{- end -}}
