{{- /* The spec of the release's NetworkPolicy; empty: it has none. If the values say nothing, an upgrade leaves the policy as it is. */}}
{{- define "braid.policy" -}}
{{- $policy := .Values.networkPolicy }}{{ $name := printf "%s-peers" (include "braid.name" .) }}
{{- /* The service says whether there may be a policy, because a deployer who has never made one may not be allowed to read any. */}}
{{- $service := lookup "v1" "Service" .Release.Namespace $name }}
{{- /* Gate::Since0_8: the previous chart had `enabled: true` by default, and no annotation. Beside another policy, it made none. */}}
{{- $isPrevious := hasPrefix "0.7." (dig "metadata" "labels" "app.kubernetes.io/version" "" $service) }}
{{- if and $isPrevious $policy.enabled (not $policy.from) }}
{{- if not (include "braid.has" (list . "networking.k8s.io/v1" "NetworkPolicy" $name)) }}
{{- fail "networkPolicy.enabled would add a policy that admits all clients to pods that another policy protects: set networkPolicy.enabled=null to add none, or list the clients in networkPolicy.from" }}
{{- end }}
{{- end }}
{{- if kindIs "bool" $policy.enabled }}
{{- if $policy.enabled }}{{ include "braid.policy.ofValues" . }}{{ end }}
{{- else if or $policy.from $policy.ports }}
{{- include "braid.policy.ofValues" . }}
{{- else }}
{{- if or $isPrevious (dig "metadata" "annotations" "braid/network-policy" "" $service) }}
{{- if include "braid.has" (list . "networking.k8s.io/v1" "NetworkPolicy" $name) }}
{{- toYaml (lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace $name).spec }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Opens the peer port only to this release's pods. */}}
{{- define "braid.policy.ofValues" -}}
{{- $policy := .Values.networkPolicy -}}
podSelector:
  matchLabels: {{- include "braid.selector" . | nindent 4 }}
policyTypes: [Ingress]
ingress:
- ports: [{port: 2380}{{ range $policy.ports }}, {port: {{ . }}}{{ end }}]
  from:
  - podSelector:
      matchLabels: {{- include "braid.selector" . | nindent 8 }}
- ports: [{port: 2379}, {port: 2381}{{ range $policy.ports }}, {port: {{ . }}}{{ end }}]
  {{- with $policy.from }}
  from:
  {{- toYaml . | nindent 2 }}
  # The jobs of this release, such as backups.
  - podSelector:
      matchLabels: {app.kubernetes.io/name: braid, app.kubernetes.io/part-of: {{ include "braid.name" $ }}}
  {{- end }}
{{- end }}
