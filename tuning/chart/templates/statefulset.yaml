{{- include "distribkv.checkValues" . }}
{{- $name := include "distribkv.name" . }}
{{- $domain := include "distribkv.domain" . }}
{{- $scheme := include "distribkv.scheme" . }}
{{- $repository := required "set image.repository to an image of tuning/host/Containerfile" .Values.image.repository }}
{{- $tls := include "distribkv.tls" . | fromJson }}
{{- $secrets := dict }}
{{- if $tls.server }}
{{- $secrets = dict "tls" $tls.server "peer-tls" $tls.peer "kvctl-tls" $tls.kvctl }}
{{- end }}
{{- with .Values.rootPasswordSecretName }}
{{- $_ := set $secrets "root" . }}
{{- end }}
{{- $restoreFrom := (.Values.restore).from | default "" }}
{{- /* Only pods that restore get access to the archive. */}}
{{- $archive := and $restoreFrom .Values.archive | default dict }}
{{- $seccomp := dict "type" "RuntimeDefault" }}
{{- with .Values.seccomp.localhostProfile }}
{{- $seccomp = dict "type" "Localhost" "localhostProfile" . }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "distribkv.metadata" . | nindent 2 }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.replicas }}
  # The first start needs all members, and readiness needs a quorum.
  podManagementPolicy: Parallel
  {{- /* After --reuse-values, a release of an earlier chart has no such value. */}}
  minReadySeconds: {{ kindIs "invalid" .Values.minReadySeconds | ternary 35 .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "distribkv.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "distribkv.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- with $archive.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      # A service named etcd in this namespace would set ETCD_* variables, which a node reads as settings.
      enableServiceLinks: false
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity:
        {{- if .Values.zones }}
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ include "distribkv.zoneLabel" . | quote }}
              labelSelector:
                matchLabels:
                  {{- include "distribkv.anchorLabels" . | nindent 18 }}
              matchLabelKeys: [apps.kubernetes.io/pod-index]
        {{- end }}
        podAntiAffinity:
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ include "distribkv.antiAffinityTerm" . | indent 14 | trim }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- include "distribkv.antiAffinityTerm" . | nindent 16 }}
          {{- end }}
      securityContext:
        {{- merge (dict) .Values.podSecurityContext (dict "seccompProfile" $seccomp) | toYaml | nindent 8 }}
      containers:
        - name: kvserver
          image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if $restoreFrom }}
          command:
            {{- include "distribkv.restoreCommand" . | nindent 12 }}
          {{- else if .Values.zones }}
          command:
            {{- include "distribkv.zoneCommand" . | nindent 12 }}
          {{- else }}
          command: [kvserver]
          {{- end }}
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/distribkv/data
            - --profile={{ .Values.profile }}
            {{- if ne .Values.io "auto" }}
            - --io={{ .Values.io }}
            {{- end }}
            {{- $hasOwnCores := join " " .Values.extraArgs | regexMatch "(^| )--?(cores|config)[= ]" }}
            {{- if not (or ((.Values.resources).limits).cpu $hasOwnCores) }}
            # The pod shares all CPUs of its host with other pods.
            - --no-pin
            - --cores={{ include "distribkv.requestedCores" . }}
            {{- end }}
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            # The kubelet has no client certificate for its probes. Without credentials, this port shows no names.
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
            - --initial-advertise-peer-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2380
            - --initial-cluster=$(INITIAL_CLUSTER)
            - --initial-cluster-state=$(INITIAL_CLUSTER_STATE)
            - --initial-cluster-token={{ $name }}
            {{- if $tls.server }}
            - --cert-file=/etc/distribkv/tls/tls.crt
            - --key-file=/etc/distribkv/tls/tls.key
            {{- if .Values.tls.clientCertAuth }}
            - --trusted-ca-file=/etc/distribkv/tls/ca.crt
            - --client-cert-auth
            {{- end }}
            - --peer-cert-file=/etc/distribkv/peer-tls/tls.crt
            - --peer-key-file=/etc/distribkv/peer-tls/tls.key
            - --peer-trusted-ca-file=/etc/distribkv/peer-tls/ca.crt
            # All members share one certificate, so it is valid for the first pod. Those of clients are not.
            - --peer-cert-allowed-hostname={{ $name }}-0.{{ $domain }}
            {{- end }}
            {{- if .Values.tls.optional }}
            - --peer-tls-optional
            {{- end }}
            {{- if .Values.rootPasswordSecretName }}
            - --root-password-file=/etc/distribkv/root/password
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          envFrom:
            - configMapRef: {name: {{ $name }}}
            {{- if not $restoreFrom }}
            - configMapRef: {name: {{ $name }}-founded, optional: true}
            {{- end }}
            {{- with $archive.secretName }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.insecure }}
            - {name: DISTRIBKV_INSECURE, value: "1"}
            {{- end }}
            # For `kubectl exec POD -- kvctl`.
            - {name: KVCTL_ENDPOINTS, value: "{{ $scheme }}://$(POD_NAME).{{ $domain }}:2379"}
            # After a restart, DNS caches still have the address of the previous pod.
            - {name: KVCTL_CONNECT_TO, value: "$(POD_NAME).{{ $domain }}:2379=127.0.0.1:2379"}
            {{- include "distribkv.kvctlTls" . }}
            - name: DISTRIBKV_RECOVERY_ADVICE
              value: >-
                follow tuning/chart/replace-volume.md. If the other members have a quorum, set
                initialClusterState=existing, delete the claim data-$(POD_NAME) and this pod, and run in
                another pod: kvctl member replace $(POD_NAME) $(POD_NAME)
                --peer-urls {{ $scheme }}://$(POD_NAME).{{ $domain }}:2380
            {{- if $archive.caSecretName }}
            - {name: AWS_CA_BUNDLE, value: /etc/distribkv/s3/ca.crt}
            {{- end }}
            {{- if $archive.encryptionSecretName }}
            - {name: DISTRIBKV_ENCRYPTION_KEY_FILE, value: /etc/distribkv/encryption/key.txt}
            {{- end }}
            {{- range concat (.Values.extraEnv | default list) ($archive.extraEnv | default list) | uniq }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          {{- if $restoreFrom }}
          readinessProbe:
            exec: {command: [test, -e, /run/restore/done]}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          {{- else }}
          # /readyz needs a quorum, so it must not cause a restart.
          startupProbe:
            httpGet: {port: metrics, path: /livez}
            {{- toYaml .Values.startupProbe | nindent 12 }}
          livenessProbe:
            httpGet: {port: metrics, path: /livez}
            {{- toYaml .Values.livenessProbe | nindent 12 }}
          readinessProbe:
            httpGet: {port: metrics, path: /readyz}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          {{- end }}
          # The last line of a failed node has the cause and the remedy.
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ include "distribkv.resources" .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/distribkv}
            {{- range $volume, $_ := $secrets }}
            - {name: {{ $volume }}, mountPath: /etc/distribkv/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- if $restoreFrom }}
            - {name: restore, mountPath: /run/restore}
            {{- end }}
            {{- if hasPrefix "/" $restoreFrom }}
            - {name: archive, mountPath: /archive, readOnly: true}
            {{- end }}
            {{- if $archive.caSecretName }}
            - {name: s3, mountPath: /etc/distribkv/s3, readOnly: true}
            {{- end }}
            {{- if $archive.encryptionSecretName }}
            - {name: encryption, mountPath: /etc/distribkv/encryption, readOnly: true}
            {{- end }}
      {{- if or $secrets $restoreFrom }}
      volumes:
        {{- /* 288 is the mode 0440. */}}
        {{- range $volume, $secretName := $secrets }}
        - name: {{ $volume }}
          secret: {secretName: {{ quote $secretName }}, defaultMode: 288}
        {{- end }}
        {{- if $restoreFrom }}
        - {name: restore, emptyDir: {}}
        {{- end }}
        {{- if hasPrefix "/" $restoreFrom }}
        - name: archive
          persistentVolumeClaim: {claimName: {{ quote $archive.claimName }}, readOnly: true}
        {{- end }}
        {{- with $archive.encryptionSecretName }}
        - name: encryption
          secret: {secretName: {{ quote . }}, items: [{key: key.txt, path: key.txt}], defaultMode: 288}
        {{- end }}
        {{- with $archive.caSecretName }}
        - name: s3
          secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
