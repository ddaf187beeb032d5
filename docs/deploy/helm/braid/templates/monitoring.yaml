{{- $labels := merge (dict) .Values.monitoring.labels (include "braid.labels" . | fromYaml) }}
{{- if .Values.monitoring.scrape }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "braid.name" . }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "braid.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
  - port: metrics
    # The alert rules identify a cluster by its job.
    relabelings:
    - {targetLabel: job, replacement: braid/{{ .Release.Namespace }}/{{ .Release.Name }}}
    - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "braid.name" . }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  {{- $rules := .Files.Get "monitoring/alerts.yaml" }}
  {{- with .Values.monitoring.runbooks }}
  {{- $rules = replace "runbook_url: docs/" (printf "runbook_url: %s/docs/" (trimSuffix "/" .)) $rules }}
  {{- end }}
  {{- $rules | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "braid.name" . }}-dashboards
  labels:
    {{- toYaml $labels | nindent 4 }}
    grafana_dashboard: "1"
data: {{- (.Files.Glob "monitoring/*.json").AsConfig | nindent 2 }}
{{- end }}
