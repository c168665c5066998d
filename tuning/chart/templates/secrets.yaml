{{- /*
The generated certificates. Clients and peers have separate CAs, so no certificate of a client opens a link. No pod gets the key
of a CA. A Secret keeps its content until it is deleted, or until its names or its CA change.
*/ -}}
{{- if (include "distribkv.tls" . | fromJson).isGenerated }}
{{- $name := include "distribkv.name" . }}
{{- $secrets := dict }}
{{- $cas := dict }}
{{- range $caName := list (print $name "-ca") (print $name "-peer-ca") }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" $.Release.Namespace $caName).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCAWithKey $caName 10950 (genPrivateKey "ecdsa") }}
{{- end }}
{{- $_ := set $cas $caName $ca }}
{{- $_ := set $secrets $caName (dict "data" (dict "tls.crt" (b64enc $ca.Cert) "tls.key" (b64enc $ca.Key))) }}
{{- end }}

{{- $hosts := include "distribkv.dnsNames" . | fromJsonArray }}
{{- $subjects := dict "server" (dict "ca" "ca" "name" $name "hosts" $hosts) }}
{{- $_ := set $subjects "peer" (dict "ca" "peer-ca" "name" $name "hosts" (list (print "*." (include "distribkv.domain" .)))) }}
{{- range concat (list "root" "metrics") (.Values.tls.clients | default list) }}
{{- $_ := set $subjects (print "client-" .) (dict "ca" "ca" "name" . "hosts" list) }}
{{- end }}
{{- range $suffix, $subject := $subjects }}
{{- $ca := get $cas (print $name "-" $subject.ca) }}
{{- $inputs := list $subject.name $subject.hosts $ca.Cert | toJson | sha256sum }}
{{- $kept := lookup "v1" "Secret" $.Release.Namespace (print $name "-" $suffix) }}
{{- $data := $kept.data }}
{{- if ne (dig "metadata" "annotations" "distribkv/inputs" "" $kept) $inputs }}
{{- $issued := genSignedCertWithKey $subject.name nil $subject.hosts 3650 $ca (genPrivateKey "ecdsa") }}
{{- $data = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- end }}
{{- $_ := set $secrets (print $name "-" $suffix) (dict "data" $data "inputs" $inputs) }}
{{- end }}

{{- range $secretName, $secret := $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secretName }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "distribkv.labels" $ | nindent 4 }}
  annotations:
    {{- include "distribkv.keep" $ | nindent 4 }}
    {{- with $secret.inputs }}
    distribkv/inputs: {{ quote . }}
    {{- end }}
type: kubernetes.io/tls
{{- if not (include "distribkv.found" $ | fromJson).canLookUp }}
# Each run of `helm template` generates other keys. The API server keeps the first ones.
immutable: true
{{- end }}
data: {{ toJson $secret.data }}
{{- end }}
{{- end }}
