{{/* A StatefulSet with a name beyond 52 characters cannot label its pods. */}}
{{- define "distribkv.name" -}}
{{- $suffix := ternary "" "-distribkv" (contains "distribkv" .Release.Name) -}}
{{- .Values.fullnameOverride | default (print .Release.Name $suffix) | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{/* A member's host is POD.DOMAIN. */}}
{{- define "distribkv.domain" -}}
{{ include "distribkv.name" . }}-members.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "distribkv.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "distribkv.labels" -}}
{{ include "distribkv.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "distribkv.metadata" -}}
name: {{ include "distribkv.name" . }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "distribkv.labels" . | nindent 2 }}
{{- end -}}

{{- define "distribkv.antiAffinityTerm" -}}
topologyKey: {{ .Values.antiAffinity.topologyKey }}
labelSelector:
  matchLabels:
    {{- include "distribkv.selector" . | nindent 4 }}
{{- end -}}

{{/* After --reuse-values, a removed limit or request is null, which Kubernetes would read as 0. */}}
{{- define "distribkv.resources" -}}
{{- $resources := . | default dict | deepCopy -}}
{{- range $amounts := pick $resources "limits" "requests" -}}
{{- range $name, $amount := $amounts -}}
{{- if kindIs "invalid" $amount -}}
{{- $_ := unset $amounts $name -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{ toJson $resources }}
{{- end -}}

{{/* The CPU request, such as 1.5 or 1500m, rounded up. At least 2, because a volume keeps its first number of lanes. */}}
{{- define "distribkv.requestedCores" -}}
{{- $request := ((.Values.resources).requests).cpu | default 0 | toString -}}
{{- $unitsPerCpu := hasSuffix "m" $request | ternary 1000 1 -}}
{{ divf (trimSuffix "m" $request) $unitsPerCpu | ceil | max 2 }}
{{- end -}}

{{/* The annotations of an object that outlasts the release and its rollbacks, as the volumes do. */}}
{{- define "distribkv.keep" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false,Delete=false
{{- end -}}

{{- define "distribkv.scrapesKeyspaces" -}}
{{ if and .Values.serviceMonitor.enabled (or .Values.keyspaces .Values.serviceMonitor.keyspaces) }}true{{ end }}
{{- end -}}

{{/* The pods declare none of these ports, so that a new keyspace restarts no member. */}}
{{- define "distribkv.keyspacePorts" -}}
{{- range .Values.keyspaces }}
{{- with .port }}
    - {name: keyspace-{{ . }}, port: {{ . }}}
{{- end }}
{{- end }}
{{- end -}}

{{/* The checks whose messages values.schema.json cannot express. */}}
{{- define "distribkv.checkValues" -}}
{{- include "distribkv.checkRestore" . -}}
{{- include "distribkv.checkFounding" . -}}
{{- include "distribkv.checkTls" . -}}
{{- include "distribkv.checkKeyspaces" . -}}
{{- if .Values.zones -}}
{{- include "distribkv.checkZones" . -}}
{{- end -}}
{{- range .Values.extraArgs -}}
{{- if regexMatch "^--?(name|data-dir|initial-cluster.*|force-new-cluster|recover)(=|$)" . -}}
{{- fail (printf "extraArgs: %s would change the identity of every member. See the chart's upgrade.md" .) -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraEnv -}}
{{- if regexMatch "^ETCD_(INITIAL_CLUSTER.*|FORCE_NEW_CLUSTER)$" .name -}}
{{- fail (printf "extraEnv: %s would change the identity of every member. See the chart's upgrade.md" .name) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "distribkv.checkKeyspaces" -}}
{{- $owners := dict "2379" "the keyspace etcd" "2380" "peers" "2381" "metrics" -}}
{{- range $name, $it := .Values.keyspaces -}}
{{- if not (regexMatch "^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$" $name) -}}
{{- fail (printf "keyspaces.%s: a name has 1 to 63 lowercase letters, digits and inner hyphens" $name) -}}
{{- end -}}
{{- if has $name (list "etcd" "native" "system") -}}
{{- fail (printf "keyspaces.%s: the names etcd, native and system are reserved" $name) -}}
{{- end -}}
{{- if and $it.retention $it.revisions -}}
{{- fail (printf "keyspaces.%s: set either retention or revisions" $name) -}}
{{- end -}}
{{- with get $owners (toString $it.port) -}}
{{- fail (printf "keyspaces.%s: port %v is in use for %s" $name $it.port .) -}}
{{- end -}}
{{- with $it.port -}}
{{- $_ := set $owners (toString .) (print "the keyspace " $name) -}}
{{- end -}}
{{- end -}}
{{- with .Values.keyspaceDomain -}}
{{- if not (include "distribkv.tls" $ | fromJson).server -}}
{{- fail "keyspaceDomain needs certificates, because only TLS has server names" -}}
{{- end -}}
{{- $host := print "." (include "distribkv.domain" $) -}}
{{- $fullHost := print $host "." $.Values.tls.certManager.clusterDomain -}}
{{- if or (hasSuffix (print "." .) $host) (hasSuffix (print "." .) $fullHost) -}}
{{- fail (printf "keyspaceDomain: the hosts of the members are below %s, and would select a keyspace" .) -}}
{{- end -}}
{{- end -}}
{{- end -}}
