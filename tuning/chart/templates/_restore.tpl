{{/*
With restore.from, the pods fill their volumes and then idle. A release either restores or serves, so no member can
return to the archive's point when it loses its volume. Jobs would not keep local volumes on separate hosts.
*/}}
{{- define "distribkv.restoreCommand" -}}
- sh
- -ec
- |
  kvserver restore "$@"
  touch /run/restore/done
  trap 'exit 0' TERM
  sleep infinity & wait
- sh
{{- range .Values.restore.withoutKeyspaces }}
- --without-keyspace={{ . }}
{{- end }}
{{- if .Values.restore.withoutNativeKeys }}
- --without-native-keys
{{- end }}
{{- if .Values.restore.redistribute }}
- --redistribute
{{- end }}
{{- if .Values.restore.allowPublic }}
- --allow-public
{{- end }}
{{- if and .Values.restore.replicas .Values.zones }}
{{- $zones := list }}
{{- range until (int .Values.replicas) }}
{{- $zones = append $zones (include "distribkv.zone" (dict "zones" $.Values.zones "index" .)) }}
{{- end }}
- --zones={{ join "," $zones }}
{{- end }}
{{- range $key, $value := omit .Values.restore "withoutKeyspaces" "withoutNativeKeys" "redistribute" "allowPublic" }}
{{- if $value }}
{{- /* Helm reads the numbers in a file as floats. The kubelet would replace $(NAME) with a variable. */}}
{{- $text := ternary $value (int64 $value) (kindIs "string" $value) | toString | replace "$" "$$" }}
- {{ printf "--%s=%s" (kebabcase $key) $text | quote }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "distribkv.checkRestore" -}}
{{- $restore := .Values.restore | default dict -}}
{{- if not $restore.from -}}
{{- if compact (values $restore) -}}
{{- fail "the values below restore need restore.from" -}}
{{- end -}}
{{- else if .Release.IsUpgrade -}}
{{- fail "restore.from would stop the members, so only `helm install` takes it. See the chart's restore.md" -}}
{{- else if and (not $restore.replicas) (gt (int .Values.replicas) 3) -}}
{{- fail "a restore has at most 3 replicas, unless restore.replicas spreads the shards over more pods" -}}
{{- else if gt (int $restore.replicas) (int .Values.replicas) -}}
{{- fail (printf "restore.replicas=%v needs as many pods, but replicas is %v" $restore.replicas .Values.replicas) -}}
{{- else if and $restore.toTime $restore.toRevision -}}
{{- fail "set either restore.toTime or restore.toRevision" -}}
{{- else if and (hasPrefix "/" $restore.from) (not (.Values.archive).claimName) -}}
{{- fail "a directory in restore.from needs archive.claimName" -}}
{{- end -}}
{{- end -}}
