{{- with .Values.backup }}
{{- if .to }}
{{- if and (not .claim) (not (hasPrefix "s3://" .to)) }}
{{- fail "backup.to is a directory: backup.claim must name the PersistentVolumeClaim that is mounted at /backup" }}
{{- end }}
{{- $create := list "backup" "create" .to }}
{{- /* The cluster holds history for this long, so that the next backup is incremental. More than two hours' worth is left to the user. */}}
{{- with .nextWithin | default (ternary "2h" "" (regexMatch "^(@hourly|[^ ]+ [*](/1)?( [*]){3})$" .schedule)) }}
{{- $create = append $create (printf "--next-within=%s" .) }}
{{- end }}
{{- $prune := list "backup" "prune" .to (printf "--older-than=%s" .keep) }}
{{- range $name, $it := dict
  "backup" (dict "schedule" .schedule "steps" (list $create $prune))
  "backup-full" (dict "schedule" .fullSchedule "steps" (list (append $create "--full"))) }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "braid.name" $ }}-{{ $name }}
  labels:
    {{- include "braid.labels" $ | nindent 4 }}
    app.kubernetes.io/component: backup
spec:
  schedule: {{ $it.schedule | quote }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    {{- with $.Values.labels }}
    metadata:
      labels: {{- toYaml . | nindent 8 }}
    {{- end }}
    spec:
      # A retry resumes the interrupted backup, except with --full, which starts again.
      backoffLimit: 3
      # A pod that cannot start, for example because its image is missing, would otherwise block all later runs.
      activeDeadlineSeconds: 86400
      template: {{- include "braid.errand" (dict "root" $ "component" "backup" "claim" $.Values.backup.claim "steps" $it.steps) | nindent 8 }}
{{- end }}
{{- if .follow }}
---
{{ include "braid.follower" (dict "root" $ "role" "backup-follow" "args" (list "backup" "follow" .to)) }}
{{- end }}
{{- else if .follow }}
{{- fail "backup.follow needs backup.to" }}
{{- end }}
{{- end }}
