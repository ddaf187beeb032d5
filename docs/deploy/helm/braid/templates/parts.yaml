{{- if eq .Values.shape "parts" }}
{{- $placement := dict "root" . "role" "placement" "of" .Values.placement }}
{{- if ne (int (include "braid.now" $placement)) (int .Values.placement.replicas) }}
{{- fail (printf "placement.replicas must remain %s" (include "braid.now" $placement)) }}
{{- end }}
{{- $copies := int (dig "replicas" 3 .Values.placement.flags) }}
{{- if lt (int .Values.stores.replicas) $copies }}
{{- fail (printf "each region has %d replicas, and stores.replicas=%d stores cannot hold them: set placement.flags.replicas for new clusters with fewer" $copies (int .Values.stores.replicas)) }}
{{- end }}
{{- $endpoints := printf "--placement-endpoints=%s" (include "braid.members" (merge (dict "urls" true) $placement)) }}
{{- $_ := set $placement "args" (list
  (printf "--initial-cluster=%s" (include "braid.members" $placement))
  (printf "--initial-cluster-token=%s" (.Values.token | default (include "braid.name" .)))) }}
{{- include "braid.set" $placement }}
---
{{ $store := dict "root" . "role" "store" "of" .Values.stores }}
{{- $_ := set $store "args" (list
  $endpoints
  (printf "--advertise-peer-urls=%s://$(POD).%s:2380" (include "braid.scheme.peers" .) (include "braid.domain" .))
  "--labels=zone=$(ZONE),host=$(HOST)") }}
{{- include "braid.set" $store }}
---
{{ $proxy := dict "root" . "role" "proxy" "of" .Values.proxies }}
{{- $_ := set $proxy "args" (list $endpoints (printf "--advertise-client-urls=%s" (include "braid.endpoint" .))) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "braid.part" $proxy }}
  labels:
    {{- include "braid.labels" . | nindent 4 }}
    app.kubernetes.io/component: proxy
spec:
  replicas: {{ .Values.proxies.replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  selector:
    matchLabels: {{- include "braid.kin" $proxy | nindent 6 }}
  template: {{- include "braid.pod" $proxy | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "braid.part" $proxy }}
  labels:
    {{- include "braid.labels" . | nindent 4 }}
    app.kubernetes.io/component: proxy
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "braid.kin" $proxy | nindent 6 }}
{{- end }}
