{{- if .Values.zones }}
{{- range $index := until (int .Values.replicas) }}
{{- with $ }}
{{- $labels := include "distribkv.anchorLabels" . | fromYaml }}
{{- $_ := set $labels "apps.kubernetes.io/pod-index" (toString $index) }}
{{- $zone := include "distribkv.zone" (dict "zones" .Values.zones "index" $index) }}
{{- $seccomp := dict "seccompProfile" (dict "type" "RuntimeDefault") }}
---
# An idle pod that marks the zone of the member with its index.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "distribkv.name" . }}-anchor-{{ $index }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (dict) $labels (include "distribkv.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  replicas: 1
  revisionHistoryLimit: 0
  selector:
    matchLabels:
      {{- omit $labels "distribkv/zones" | toYaml | nindent 6 }}
  template:
    metadata:
      labels:
        {{- toYaml $labels | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {{ merge (dict (include "distribkv.zoneLabel" .) $zone) (.Values.nodeSelector | default dict) | toJson }}
      {{- range $key := list "imagePullSecrets" "tolerations" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      securityContext:
        {{- merge (dict) .Values.podSecurityContext $seccomp | toYaml | nindent 8 }}
      containers:
        - name: anchor
          image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [sh, -c, "trap 'exit 0' TERM; sleep infinity & wait"]
          {{- /* After --reuse-values, the values of an earlier chart lack the key. */}}
          {{- $default := dict "requests" (dict "cpu" "1m") "limits" (dict "cpu" "100m" "memory" "64Mi") }}
          resources: {{ include "distribkv.resources" (.Values.anchorResources | default $default) }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
{{- end }}
{{- end }}
{{- end }}
