# One address for clients, which leads to the ready members.
apiVersion: v1
kind: Service
metadata:
  {{- include "distribkv.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "distribkv.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    {{- include "distribkv.keyspacePorts" . }}
---
# A host name for each member.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "distribkv.name" . }}-members
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "distribkv.labels" . | nindent 4 }}
    app.kubernetes.io/component: members
spec:
  clusterIP: None
  # Members need each other's addresses to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "distribkv.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
    {{- include "distribkv.keyspacePorts" . }}
