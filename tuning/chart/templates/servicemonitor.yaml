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
    {{- if include "distribkv.scrapesKeyspaces" . }}
    {{- $name := include "distribkv.name" . }}
    {{- $tls := include "distribkv.tls" . | fromJson }}
    {{- $hasCertificate := and $tls.server .Values.tls.clientCertAuth }}
    {{- $secret := .Values.serviceMonitor.secretName }}
    {{- if and $hasCertificate (or $tls.isGenerated .Values.tls.certManager.issuerRef) }}
    {{- $secret = $secret | default (print $name "-client-metrics") }}
    {{- end }}
    {{- if not (or $secret .Values.insecure) }}
    {{- fail "Prometheus needs credentials for the metrics of keyspaces: set serviceMonitor.secretName" }}
    {{- end }}
    - port: metrics
      path: /metrics/keyspaces
      {{- if and $secret $tls.server }}
      scheme: https
      tlsConfig:
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc
        ca: {secret: {name: {{ quote $secret }}, key: ca.crt}}
        {{- if $hasCertificate }}
        cert: {secret: {name: {{ quote $secret }}, key: tls.crt}}
        keySecret: {name: {{ quote $secret }}, key: tls.key}
        {{- end }}
      {{- end }}
      {{- if and $secret (not $hasCertificate) }}
      basicAuth:
        username: {name: {{ quote $secret }}, key: username}
        password: {name: {{ quote $secret }}, key: password}
      {{- end }}
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - action: replace
          targetLabel: job
          replacement: distribkv-keyspaces/{{ .Release.Namespace }}/{{ include "distribkv.name" . }}
    {{- end }}
{{- end }}
