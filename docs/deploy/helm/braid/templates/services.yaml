{{- include "braid.guards" . -}}
# The endpoint for etcd clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "braid.name" . }}
  labels: {{- include "braid.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  ports:
  - {name: client, port: 2379, targetPort: client}
  selector:
    {{- include "braid.selector" . | nindent 4 }}
    app.kubernetes.io/component: {{ ternary "server" "proxy" (eq .Values.shape "servers") }}
---
# Publishes DNS names for unready pods too: members must reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "braid.name" . }}-peers
  labels:
    {{- include "braid.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
  {{- if include "braid.policy" . }}
  annotations: {braid/network-policy: {{ include "braid.name" . }}-peers}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
  - {name: peer, port: 2380}
  - {name: metrics, port: 2381}
  selector: {{- include "braid.selector" . | nindent 4 }}
