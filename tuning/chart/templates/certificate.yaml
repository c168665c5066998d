{{- $manager := .Values.tls.certManager }}
{{- $name := include "distribkv.name" . }}
{{- if $manager.issuerRef -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "distribkv.metadata" . | nindent 2 }}
spec:
  secretName: {{ .Values.tls.secretName | quote }}
  issuerRef: {{ toJson $manager.issuerRef }}
  commonName: {{ $name }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  dnsNames: {{ include "distribkv.dnsNames" . }}
{{- $clients := .Values.tls.clients | default list }}
{{- if and (include "distribkv.scrapesKeyspaces" .) .Values.tls.clientCertAuth (not .Values.serviceMonitor.secretName) }}
{{- $clients = append $clients "metrics" | uniq }}
{{- end }}
{{- range $clients }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- set (include "distribkv.metadata" $ | fromYaml) "name" (print $name "-client-" .) | toYaml | nindent 2 }}
spec:
  secretName: {{ $name }}-client-{{ . }}
  issuerRef: {{ toJson $manager.issuerRef }}
  commonName: {{ quote . }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth]
{{- end }}
{{- end }}
