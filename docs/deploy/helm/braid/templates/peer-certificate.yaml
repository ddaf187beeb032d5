{{- /* The peers' certificate, unless the values name another source. Its CA signs nothing else, and the CA's key is discarded. */}}
{{- $name := include "braid.secret.generated" . }}
{{- if and (not .Values.tls.peers.secret) (eq (include "braid.secret.peers" .) $name) }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $data }}
{{- if include "braid.mountsGenerated" . }}
{{- fail (printf "the secret %s is gone, and pods that restart with a new one could not reach the others: restore it with `helm -n %s get manifest %s | kubectl -n %s create -f -`" $name .Release.Namespace .Release.Name .Release.Namespace) }}
{{- end }}
{{- /* Nothing renews it, so it must not expire. */}}
{{- $days := 36500 }}
{{- $ca := genCA (printf "%s-peers-ca" (include "braid.name" .)) $days }}
{{- $peer := genSignedCert (printf "%s-peers" (include "braid.name" .)) nil (list (printf "*.%s" (include "braid.domain" .))) $days $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $peer.Cert) "tls.key" (b64enc $peer.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "braid.labels" . | nindent 4 }}
  annotations:
    # Pods still mount it while a rollback replaces them.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
# `helm template` generates another CA each time. Applying that must fail, instead of splitting the running pods.
immutable: true
data: {{- toYaml $data | nindent 2 }}
{{- end }}
