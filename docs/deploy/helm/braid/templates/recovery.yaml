{{- /* A one-off replacement for a pod of a StatefulSet, with its name and volume. It is never restarted, and never part of a release. */}}
{{- $recovery := .Values.recovery | default dict }}
{{- with $name := $recovery.pod }}
{{- if $.Release.IsUpgrade }}{{ fail "recovery.pod is only for `helm template`: see docs/operations/helm.md" }}{{ end }}
{{- if eq (empty $recovery.shellImage) (empty $recovery.forceNewCluster) }}
{{- fail "recovery.pod needs either recovery.shellImage or recovery.forceNewCluster" }}
{{- end }}
{{- $set := dict }}
{{- range splitList "\n---\n" (include (printf "%s/%s.yaml" $.Template.BasePath $.Values.shape) $) }}
{{- $object := fromYaml . }}
{{- if and (eq $object.kind "StatefulSet") (regexMatch (printf "^%s-[0-9]+$" $object.metadata.name) $name) }}{{ $set = $object }}{{ end }}
{{- end }}
{{- if not $set }}{{ fail (printf "recovery.pod=%s is not a pod of this release's StatefulSets" $name) }}{{ end }}
{{- $pod := $set.spec.template }}
{{- $container := first $pod.spec.containers }}
{{- if $recovery.forceNewCluster }}
{{- $_ := set $container "args" (append $container.args "--force-new-cluster") }}
{{- else }}
{{- $container = merge (dict "image" $recovery.shellImage "command" (list "sleep" "86400")) (pick $container "name" "resources" "securityContext" "volumeMounts") }}
{{- /* No service may select it. And `sleep` ignores SIGTERM as process 1. */}}
{{- $_ := unset $pod.metadata.labels "app.kubernetes.io/instance" }}
{{- $_ = set $pod.spec "terminationGracePeriodSeconds" 1 }}
{{- end }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  {{- toYaml $pod.metadata | nindent 2 }}
spec:
  restartPolicy: Never
  hostname: {{ $name }}
  subdomain: {{ $set.spec.serviceName }}
  {{- omit $pod.spec "containers" "volumes" | toYaml | nindent 2 }}
  containers: {{- list $container | toYaml | nindent 2 }}
  volumes: {{- toYaml $pod.spec.volumes | nindent 2 }}
  - name: data
    persistentVolumeClaim: {claimName: data-{{ $name }}}
{{- end }}
