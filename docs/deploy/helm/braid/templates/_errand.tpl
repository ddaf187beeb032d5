{{- /* A pod that runs `braid` against the cluster: each list of `steps` after the one before, until one fails. */}}
{{- define "braid.errand" -}}
{{- $root := .root }}{{ $v := $root.Values }}
{{- $secret := include "braid.secret.clients" $root -}}
metadata:
  labels:
    # No instance label, so that no service selects this pod.
    app.kubernetes.io/name: braid
    app.kubernetes.io/component: {{ .component }}
    app.kubernetes.io/part-of: {{ include "braid.name" $root }}
    {{- with include "braid.podLabels" $root }}{{ . | nindent 4 }}{{ end }}
  {{- with $v.pods.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  restartPolicy: {{ .restart | default "Never" }}
  {{- include "braid.podSettings" $root | nindent 2 }}
  {{- if or $v.jobs.sidecars (gt (len .steps) 1) }}
  initContainers:
  {{- with $v.jobs.sidecars }}{{ include "braid.sidecars" . | trim | nindent 2 }}{{ end }}
  {{- end }}
  {{- range $i, $args := .steps }}
  {{- if eq (add1 $i) (len $.steps) }}
  containers:
  {{- end }}
  - name: {{ printf "step-%d" (add1 $i) }}
    image: {{ include "braid.image" $root }}
    imagePullPolicy: {{ $v.image.pullPolicy }}
    args: {{- toYaml $args | nindent 4 }}
    env:
    - {name: BRAID_ENDPOINTS, value: {{ include "braid.endpoint" $root | quote }}}
    {{- if $secret }}
    - {name: BRAID_CACERT, value: /tls/clients/ca.crt}
    - {name: BRAID_CERT, value: /tls/clients/tls.crt}
    - {name: BRAID_KEY, value: /tls/clients/tls.key}
    {{- end }}
    {{- with $v.backup.secret }}
    envFrom:
    - secretRef: {name: {{ . }}}
    {{- end }}
    resources: {{- toYaml ($v.jobs.resources | default dict) | nindent 6 }}
    securityContext: {{- include "braid.harmless" $root | nindent 6 }}
    volumeMounts:
    - {name: tmp, mountPath: /tmp}
    {{- if $secret }}
    - {name: tls-clients, mountPath: /tls/clients, readOnly: true}
    {{- end }}
    {{- if $.claim }}
    - {name: backup, mountPath: /backup}
    {{- end }}
  {{- end }}
  volumes:
  - name: tmp
    emptyDir: {}
  {{- if $secret }}
  - name: tls-clients
    secret: {secretName: {{ $secret }}}
  {{- end }}
  {{- with .claim }}
  - name: backup
    persistentVolumeClaim: {claimName: {{ . }}}
  {{- end }}
  {{- with $v.pods.volumes }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- /* One such pod that runs `args` until it is stopped, with the volume for backups. */}}
{{- define "braid.follower" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "braid.part" . }}
  labels:
    {{- include "braid.labels" .root | nindent 4 }}
    app.kubernetes.io/component: {{ .role }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: braid
      app.kubernetes.io/component: {{ .role }}
      app.kubernetes.io/part-of: {{ include "braid.name" .root }}
  template: {{- include "braid.errand" (dict "root" .root "component" .role "claim" .root.Values.backup.claim "steps" (list .args) "restart" "Always") | nindent 4 }}
{{- end }}
