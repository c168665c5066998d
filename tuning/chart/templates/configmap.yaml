{{- $members := list }}
{{- range until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "distribkv.name" $) . }}
{{- $url := printf "%s://%s.%s:2380" (include "distribkv.scheme" $) $pod (include "distribkv.domain" $) }}
{{- $members = append $members (print $pod "=" $url) }}
{{- end -}}
# These variables are outside of the pod template, so that scaling restarts no member.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "distribkv.metadata" . | nindent 2 }}
data:
  # The list has every pod, so that empty pods cannot found a cluster without those that have data.
  INITIAL_CLUSTER: {{ join "," $members | quote }}
  INITIAL_CLUSTER_STATE: {{ include "distribkv.clusterState" . }}
  # Only the volume is writable. An emptyDir would make `kubectl drain` refuse the pod.
  TMPDIR: /var/lib/distribkv
{{- $found := include "distribkv.found" . | fromJson }}
{{- $metadata := set (include "distribkv.metadata" . | fromYaml) "name" (print (include "distribkv.name" .) "-founded") }}
{{- if eq (include "distribkv.clusterState" .) "existing" }}
---
# Overrides the state above. A cluster grows only in this state, and no rollback or older values take it back.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- toYaml $metadata | nindent 2 }}
  annotations:
    {{- include "distribkv.keep" . | nindent 4 }}
data:
  INITIAL_CLUSTER_STATE: existing
{{- else if and $found.isFounded (not (.Values.restore).from) }}
---
# The earlier installation and all its volumes are gone. This hook deletes its record.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- toYaml $metadata | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
