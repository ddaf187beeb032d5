{{- with include "braid.policy" . }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "braid.name" $ }}-peers
  labels: {{- include "braid.labels" $ | nindent 4 }}
spec: {{- . | nindent 2 }}
{{- end }}
