{{- if eq .Values.shape "servers" }}
{{- $it := dict "root" . "role" "server" "of" .Values.servers }}
{{- $now := int (include "braid.now" $it) }}{{ $wanted := int .Values.servers.replicas }}
{{- if and (ne $now $wanted) (ne $wanted (int .Values.servers.members)) }}
{{- $last := printf "%s-%d" (include "braid.part" $it) (sub (max $now $wanted) 1) }}
{{- $first := ternary (printf "%s is not a member yet: `etcdctl member add`" $last) (printf "%s has data: `etcdctl member remove`" $last) (gt $wanted $now) }}
{{- fail (printf "%s, then confirm with servers.members=%d" $first $wanted) }}
{{- end }}
{{- $_ := set $it "args" (list
  (printf "--advertise-client-urls=%s://$(POD).%s:2379" (include "braid.scheme.clients" .) (include "braid.domain" .))
  (printf "--initial-cluster=%s" (include "braid.members" $it))
  (printf "--initial-cluster-token=%s" (.Values.token | default (include "braid.name" .)))
  "--labels=zone=$(ZONE),host=$(HOST)") }}
{{- include "braid.set" $it }}
{{- end }}
