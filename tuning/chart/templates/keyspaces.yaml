{{- if or .Values.keyspaces .Values.keyspaceDomain -}}
# A script to run in a pod: see keyspaces.md. A hook would fail upgrades that repair a cluster without a quorum.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "distribkv.name" . }}-keyspaces
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "distribkv.labels" . | nindent 4 }}
data:
  apply: |
    set -eu
    existing=$(kvctl keyspace list --output json </dev/null)
    apply() {
      case $existing in
        *"\"name\":\"$1\""*) kvctl keyspace update "$@" ;;
        *) kvctl keyspace create "$@" ;;
      esac </dev/null
    }
    {{- with .Values.keyspaceDomain }}
    kvctl cluster set keyspace-domain={{ . }} </dev/null
    {{- end }}
    {{- range $name, $it := .Values.keyspaces }}
    {{- $mode := ternary "revision" "periodic" (hasKey $it "revisions") }}
    apply {{ $name }} --port {{ int $it.port | default "none" }} --quota {{ $it.quota | default "default" }} \
      --auto-compaction-mode {{ $mode }} \
      --auto-compaction-retention {{ coalesce (int64 $it.revisions) $it.retention "default" }}
    {{- end }}
{{- end }}
