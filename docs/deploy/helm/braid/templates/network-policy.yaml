{{- /* Opens the peer port only to this release's pods. */}}
{{- $policy := .Values.networkPolicy }}
{{- if and $policy.enabled (or $policy.from (not (include "braid.hasOtherPolicy" .))) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "braid.name" . }}-peers
  labels: {{- include "braid.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "braid.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: 2380}]
    from:
    - podSelector:
        matchLabels: {{- include "braid.selector" . | nindent 10 }}
  - ports: [{port: 2379}, {port: 2381}]
    {{- with $policy.from }}
    from:
    {{- toYaml . | nindent 4 }}
    # The jobs of this release, such as backups.
    - podSelector:
        matchLabels: {app.kubernetes.io/name: braid, app.kubernetes.io/part-of: {{ include "braid.name" $ }}}
    {{- end }}
{{- end }}
