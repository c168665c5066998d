{{- /* After --reuse-values, a release of an earlier chart has none of the defaults below `archive`. */ -}}
{{- $archive := .Values.archive | default dict }}
{{- if and $archive.url (not (.Values.restore).from) }}
{{- if ne (hasPrefix "/" $archive.url) (not (empty $archive.claimName)) }}
{{- fail "a directory in archive.url needs archive.claimName, and S3 takes none" }}
{{- end }}
{{- $name := include "distribkv.name" . }}
{{- $tls := include "distribkv.tls" . | fromJson }}
{{- /* Another name keeps the pod out of the members' services, disruption budget and anti-affinity. */ -}}
{{- $selector := include "distribkv.selector" . | fromYaml }}
{{- $_ := set $selector "app.kubernetes.io/name" (print .Chart.Name "-archive") }}
{{- $labels := merge (dict) $selector (include "distribkv.labels" . | fromYaml) }}
{{- $metadata := dict "name" (print $name "-archive") "namespace" .Release.Namespace "labels" $labels }}
{{- $seccomp := dict "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $endpoints := list }}
{{- range until (int .Values.replicas) }}
{{- $host := printf "%s-%d.%s" $name . (include "distribkv.domain" $) }}
{{- $endpoints = append $endpoints (printf "%s://%s:2379" (include "distribkv.scheme" $) $host) }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  replicas: 1
  # Two archivers may overlap, but two hosts may be unable to mount one claim.
  strategy:
    rollingUpdate:
      maxSurge: {{ if $archive.claimName }}0{{ else }}1{{ end }}
      maxUnavailable: {{ if $archive.claimName }}1{{ else }}0{{ end }}
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (dict) $selector ($archive.podLabels | default dict) | toYaml | nindent 8 }}
      {{- with $archive.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- with $archive.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      # The role of a pod comes with its own token.
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      securityContext:
        {{- merge (dict) .Values.podSecurityContext $seccomp | toYaml | nindent 8 }}
      containers:
        - name: kvctl
          image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [kvctl, archive, run]
          args:
            {{- /* The kubelet would replace $(NAME) with a variable, such as a secret. */}}
            - {{ $archive.url | replace "$" "$$" | quote }}
            - --all-keyspaces
            - --listen-metrics=0.0.0.0:2382
            {{- if $archive.snapshotNow }}
            - --snapshot-now
            {{- end }}
            {{- range $key := list "interval" "retention" "snapshotInterval" }}
            {{- with get $archive $key }}
            - {{ printf "--%s=%s" (kebabcase $key) . | quote }}
            {{- end }}
            {{- end }}
          {{- with $archive.secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            - {name: KVCTL_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
            # After repeated exits, the kubelet would delay the next start by up to 5 minutes.
            - {name: KVCTL_WAIT, value: "true"}
            {{- include "distribkv.kvctlTls" . }}
            {{- if $archive.caSecretName }}
            - {name: AWS_CA_BUNDLE, value: /etc/distribkv/s3/ca.crt}
            {{- end }}
            {{- if $archive.encryptionSecretName }}
            - {name: DISTRIBKV_ENCRYPTION_KEY_FILE, value: /etc/distribkv/encryption/key.txt}
            {{- end }}
            {{- range $archive.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 2382}
          # It passes once the archiver has reached the store and the cluster.
          readinessProbe:
            httpGet: {port: metrics, path: /metrics}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ include "distribkv.resources" $archive.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            # For `kvctl archive verify` and `kvctl keyspace restore`.
            - {name: downloads, mountPath: /var/tmp}
            {{- if $archive.claimName }}
            - {name: archive, mountPath: /archive}
            {{- end }}
            {{- if $tls.kvctl }}
            - {name: kvctl-tls, mountPath: /etc/distribkv/kvctl-tls, readOnly: true}
            {{- end }}
            {{- if $archive.caSecretName }}
            - {name: s3, mountPath: /etc/distribkv/s3, readOnly: true}
            {{- end }}
            {{- if $archive.encryptionSecretName }}
            - {name: encryption, mountPath: /etc/distribkv/encryption, readOnly: true}
            {{- end }}
      volumes:
        - {name: downloads, emptyDir: {}}
        {{- with $archive.claimName }}
        - name: archive
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- with $tls.kvctl }}
        - name: kvctl-tls
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        {{- with $archive.encryptionSecretName }}
        - name: encryption
          secret: {secretName: {{ quote . }}, items: [{key: key.txt, path: key.txt}], defaultMode: 288}
        {{- end }}
        {{- with $archive.caSecretName }}
        - name: s3
          secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- toYaml $selector | nindent 4 }}
  ports:
    - {name: metrics, port: 2382, targetPort: metrics}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- merge (deepCopy $metadata) (dict "labels" .Values.serviceMonitor.labels) | toYaml | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - action: replace
          targetLabel: job
          replacement: distribkv-archive/{{ .Release.Namespace }}/{{ $name }}
{{- end }}
{{- end }}
