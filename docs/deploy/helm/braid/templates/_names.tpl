{{- define "braid.name" -}}
{{- $name := .Release.Name }}
{{- if not (contains "braid" $name) }}{{ $name = printf "%s-braid" $name }}{{ end }}
{{- $name | trunc 40 | trimSuffix "-" }}
{{- end }}

{{- /* The name of what runs as `role`: a server has the cluster's own. */}}
{{- define "braid.part" -}}
{{- include "braid.name" .root }}{{ if ne .role "server" }}-{{ .role }}{{ end }}
{{- end }}

{{- define "braid.selector" -}}
app.kubernetes.io/name: braid
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "braid.labels" -}}
{{ include "braid.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- with .Values.labels }}
{{ include "braid.addedLabels" (list . "labels" (list "app.kubernetes.io/version" "app.kubernetes.io/managed-by" "helm.sh/chart")) }}
{{- end }}
{{- end }}

{{- define "braid.podLabels" -}}
{{- with .Values.pods.labels }}{{ include "braid.addedLabels" (list . "pods.labels" (list "app.kubernetes.io/part-of")) }}{{ end }}
{{- end }}

{{- /* Labels from the values: a list of the labels, the value's name, and the keys that the chart sets there besides those of selectors. */}}
{{- define "braid.addedLabels" -}}
{{- range concat (index . 2) (list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component") }}
{{- if hasKey (first $) . }}{{ fail (printf "the chart sets the label %s itself: remove it from %s" . (index $ 1)) }}{{ end }}
{{- end }}
{{- toYaml (first .) }}
{{- end }}

{{- define "braid.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- /* Secrets with certificates; empty: no TLS. */}}
{{- define "braid.secret.clients" -}}
{{- .Values.tls.clients.secret | default (ternary (printf "%s-clients" (include "braid.name" .)) "" (ne .Values.tls.certManager.name "")) }}
{{- end }}
{{- define "braid.secret.peers" -}}
{{- $generated := ternary (include "braid.secret.generated" .) "" (dig "generate" true .Values.tls.peers) }}
{{- .Values.tls.peers.secret | default (ternary (printf "%s-peers" (include "braid.name" .)) $generated (ne .Values.tls.certManager.name "")) }}
{{- end }}
{{- define "braid.secret.generated" -}}
{{ include "braid.name" . }}-peer-tls
{{- end }}
{{- define "braid.scheme.clients" -}}
http{{ if include "braid.secret.clients" . }}s{{ end }}
{{- end }}
{{- define "braid.scheme.peers" -}}
http{{ if include "braid.secret.peers" . }}s{{ end }}
{{- end }}

{{- /* Under this name every pod has one of its own, which outlives it. */}}
{{- define "braid.domain" -}}
{{ include "braid.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* The members of placement's group: NAME=URL,... or with `urls` only where they are. */}}
{{- define "braid.members" -}}
{{- $root := .root }}{{ $part := include "braid.part" . }}{{ $members := list }}
{{- range $i := until (int .of.replicas) }}
{{- $url := printf "%s://%s-%d.%s:2380" (include "braid.scheme.peers" $root) $part $i (include "braid.domain" $root) }}
{{- $members = append $members (ternary $url (printf "%s-%d=%s" $part $i $url) (hasKey $ "urls")) }}
{{- end }}
{{- join "," $members }}
{{- end }}

{{- /* What clients inside the cluster dial. */}}
{{- define "braid.endpoint" -}}
{{ include "braid.scheme.clients" . }}://{{ include "braid.name" . }}.{{ .Release.Namespace }}.svc:2379
{{- end }}
