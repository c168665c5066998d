{{/*
The Secrets in use, as JSON: `server` for the client ports, `peer` for the links, and `kvctl` for the release's own clients.
All are absent in plain text. After --reuse-values, a release of an earlier chart lacks `insecure` and `tls.generate`.
*/}}
{{- define "distribkv.tls" -}}
{{- $tls := .Values.tls -}}
{{- $name := include "distribkv.name" . -}}
{{- $found := include "distribkv.found" . | fromJson -}}
{{- $isGenerated := $tls.generate -}}
{{- if kindIs "invalid" $isGenerated -}}
{{- /* Without lookups, an open release that serves looks like a new one. */ -}}
{{- $isUnused := and $found.canLookUp (not (or .Release.IsUpgrade $found.hasPods $found.hasClaims)) -}}
{{- $isNew := and $isUnused (eq (include "distribkv.clusterState" .) "new") -}}
{{- $isInUse := and $found.hasPods $found.hasGenerated -}}
{{- $isGenerated = or $isInUse (and (not .Values.insecure) (or $isNew $found.hasGenerated)) -}}
{{- end -}}
{{- if $tls.secretName -}}
{{ dict "server" $tls.secretName "peer" ($tls.peerSecretName | default $tls.secretName) "kvctl" $tls.secretName | toJson }}
{{- else if $isGenerated -}}
{{ dict "isGenerated" true "server" (print $name "-server") "peer" (print $name "-peer") "kvctl" (print $name "-client-root") | toJson }}
{{- else -}}
{}
{{- end -}}
{{- end -}}

{{/* A listener with http serves TLS too, if the node has a certificate. */}}
{{- define "distribkv.scheme" -}}
{{ if and (include "distribkv.tls" . | fromJson).server (not .Values.tls.optional) }}https{{ else }}http{{ end }}
{{- end -}}

{{/* The names in the members' certificate, as JSON. They cover the most pods, so that scaling needs no new one. */}}
{{- define "distribkv.dnsNames" -}}
{{- $name := include "distribkv.name" . -}}
{{- $service := printf "%s.%s.svc" $name .Release.Namespace -}}
{{- $members := print "*." (include "distribkv.domain" .) -}}
{{- $manager := .Values.tls.certManager -}}
{{- $names := list $members (print $members "." $manager.clusterDomain) $name (trimSuffix ".svc" $service) -}}
{{- $names = concat $names (list $service (print $service "." $manager.clusterDomain)) -}}
{{- with $domain := .Values.keyspaceDomain -}}
{{- $names = append $names (print "*." $domain) -}}
{{- range until 16 -}}
{{- $names = append $names (printf "*.%s-%d.%s" $name . $domain) -}}
{{- end -}}
{{- end -}}
{{ concat $names ($manager.extraDnsNames | default list) | toJson }}
{{- end -}}

{{- define "distribkv.kvctlTls" -}}
{{- $tls := include "distribkv.tls" . | fromJson }}
{{- if $tls.kvctl }}
            - {name: KVCTL_CACERT, value: /etc/distribkv/kvctl-tls/ca.crt}
{{- if .Values.tls.clientCertAuth }}
            - {name: KVCTL_CERT, value: /etc/distribkv/kvctl-tls/tls.crt}
            - {name: KVCTL_KEY, value: /etc/distribkv/kvctl-tls/tls.key}
{{- end }}
{{- end }}
{{- end -}}

{{- define "distribkv.checkTls" -}}
{{- $values := .Values.tls -}}
{{- $tls := include "distribkv.tls" . | fromJson -}}
{{- $hasPassword := list .Values.extraArgs .Values.extraEnv | toJson | regexMatch "root-password-file|ETCD_ROOT_PASSWORD" -}}
{{- if and (or $values.peerSecretName $values.certManager.issuerRef) (not $values.secretName) -}}
{{- fail "tls.peerSecretName and tls.certManager.issuerRef need tls.secretName" -}}
{{- else if not (or $tls.server .Values.insecure) -}}
{{- fail (print
  "found no certificates of this release. Choose: set insecure=true to let any pod read and change its data, "
  "or protect it with tls.generate=true or tls.secretName. If it serves without certificates, follow the chart's protect.md. "
  "`helm template` cannot look up a release, so it always needs this choice") -}}
{{- else if and $values.optional (not (and $tls.server .Values.insecure)) -}}
{{- fail "tls.optional needs insecure=true, and tls.generate=true or tls.secretName" -}}
{{- else if and $values.clients (not (or $tls.isGenerated $values.certManager.issuerRef)) -}}
{{- fail "tls.clients needs generated certificates or tls.certManager.issuerRef" -}}
{{- else if not (or $values.clientCertAuth .Values.rootPasswordSecretName $hasPassword .Values.insecure) -}}
{{- fail "with tls.clientCertAuth=false, clients need a login. Choose: set rootPasswordSecretName, or insecure=true to serve every client" -}}
{{- end -}}
{{- end -}}
