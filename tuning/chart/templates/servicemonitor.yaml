{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "distribkv.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (include "distribkv.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "distribkv.selector" . | nindent 6 }}
      app.kubernetes.io/component: members
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      # The alert rules expect one job for each cluster: ours with distribkv in its name, those of etcd with etcd.
      relabelings:
        - action: replace
          targetLabel: job
          replacement: distribkv-etcd/{{ .Release.Namespace }}/{{ include "distribkv.name" . }}
    {{- if or .Values.keyspaces .Values.serviceMonitor.keyspaces }}
    - port: metrics
      path: /metrics/keyspaces
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - action: replace
          targetLabel: job
          replacement: distribkv-keyspaces/{{ .Release.Namespace }}/{{ include "distribkv.name" . }}
    {{- end }}
{{- end }}
