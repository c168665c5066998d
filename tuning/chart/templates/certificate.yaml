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
  dnsNames:
    - "*.{{ include "distribkv.domain" . }}"
    - "*.{{ include "distribkv.domain" . }}.{{ $manager.clusterDomain }}"
    - {{ $name }}
    - {{ $name }}.{{ .Release.Namespace }}
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}.{{ .Release.Namespace }}.svc.{{ $manager.clusterDomain }}
    {{- with $domain := .Values.keyspaceDomain }}
    - "*.{{ $domain }}"
    {{- range until (int $.Values.replicas) }}
    - "*.{{ $name }}-{{ . }}.{{ $domain }}"
    {{- end }}
    {{- end }}
    {{- range $manager.extraDnsNames }}
    - {{ quote . }}
    {{- end }}
{{- end }}
