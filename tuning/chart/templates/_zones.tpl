{{/*
Pod N belongs to the entry N of `zones`, and the list repeats. The pods of a StatefulSet share one template, so they cannot
have different node selectors. Instead each has an anchor: an idle pod with its index and the node selector of its zone. The
affinity of a member selects the anchor with its own index.
*/}}
{{- define "distribkv.zone" -}}
{{ index .zones (mod .index (len .zones)) }}
{{- end -}}

{{/* The same rule in the pod, because only the pod knows its index. */}}
{{- define "distribkv.zoneCommand" -}}
- sh
- -ec
- |
  select_zone() { shift $((${POD_NAME##*-} % $#)); zone=$1; }
  select_zone {{ join " " .Values.zones }}
  exec kvserver --zone="$zone" "$@"
- sh
{{- end -}}

{{/* After --reuse-values, a release of an earlier chart has no such value. */}}
{{- define "distribkv.zoneLabel" -}}
{{ .Values.zoneLabel | default "topology.kubernetes.io/zone" }}
{{- end -}}

{{/*
Another name keeps the anchors out of the members' services, disruption budget and anti-affinity. With the hash, no member
follows an anchor that remains from another list of zones.
*/}}
{{- define "distribkv.anchorLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-anchor
app.kubernetes.io/instance: {{ .Release.Name | quote }}
distribkv/zones: {{ list (include "distribkv.zoneLabel" .) .Values.zones | toJson | sha256sum | trunc 16 | quote }}
{{- end -}}

{{- define "distribkv.checkZones" -}}
{{- /* Earlier versions drop matchLabelKeys, so a member would follow any anchor. */ -}}
{{- if semverCompare "<1.31-0" .Capabilities.KubeVersion.Version -}}
{{- fail "zones needs Kubernetes 1.31 or later" -}}
{{- end -}}
{{- if join " " .Values.extraArgs | regexMatch "(^| )--?zone[= ]" -}}
{{- fail "set either zones or --zone in extraArgs" -}}
{{- end -}}
{{- $label := include "distribkv.zoneLabel" . -}}
{{- if get (.Values.nodeSelector | default dict) $label -}}
{{- fail (printf "set either zones or %s in nodeSelector" $label) -}}
{{- end -}}
{{- $isOnePerZone := and .Values.antiAffinity.required (eq .Values.antiAffinity.topologyKey $label) -}}
{{- if and $isOnePerZone (gt (int .Values.replicas) (len (uniq .Values.zones))) -}}
{{- fail "antiAffinity.topologyKey allows only one pod in each zone. Set it to kubernetes.io/hostname" -}}
{{- end -}}
{{- end -}}
