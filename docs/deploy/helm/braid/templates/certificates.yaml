{{- with .Values.tls.certManager }}
{{- if .name }}
{{- $name := include "braid.name" $ }}
{{- $hosts := list (printf "*.%s" (include "braid.domain" $)) }}
{{- range $kind := list "clients" "peers" }}
{{- if not (get $.Values.tls $kind).secret }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $kind }}
  labels: {{- include "braid.labels" $ | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $kind }}
  issuerRef: {{- toYaml $.Values.tls.certManager | nindent 4 }}
  commonName: {{ $name }}-{{ $kind }}
  # Each process dials others, too.
  usages: [server auth, client auth]
  dnsNames:
  - {{ printf "*.%s" (include "braid.domain" $) | quote }}
  {{- if eq $kind "clients" }}
  - {{ $name }}
  - {{ $name }}.{{ $.Release.Namespace }}
  - {{ $name }}.{{ $.Release.Namespace }}.svc
  - {{ $name }}.{{ $.Release.Namespace }}.svc.cluster.local
  - localhost
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
