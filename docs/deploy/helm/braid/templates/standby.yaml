{{- $standby := .Values.standby | default dict }}
{{- with $standby.from }}
{{- if $.Values.backup.to }}
{{- fail "a standby cannot be backed up: set backup.to only after its promotion, and clear standby.from then" }}
{{- end }}
{{- if and (not $.Values.backup.claim) (not (hasPrefix "s3://" .)) }}
{{- fail "standby.from is a directory: backup.claim must name the PersistentVolumeClaim that is mounted at /backup" }}
{{- end }}
{{- $restore := list "restore" . }}
{{- with $standby.cluster }}
{{- $restore = append $restore (printf "--cluster=%s" .) }}
{{- end }}
{{- include "braid.follower" (dict "root" $ "role" "standby" "args" (append $restore "--follow")) }}
---
# Never scheduled. It is the template for `kubectl create job promote --from=cronjob/NAME-promote`.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "braid.name" $ }}-promote
  labels:
    {{- include "braid.labels" $ | nindent 4 }}
    app.kubernetes.io/component: promote
spec:
  suspend: true
  # February 31, so that resuming all CronJobs promotes nothing.
  schedule: 0 0 31 2 *
  jobTemplate:
    {{- with $.Values.labels }}
    metadata:
      labels: {{- toYaml . | nindent 8 }}
    {{- end }}
    spec:
      # A retry resumes the promotion.
      backoffLimit: 3
      template: {{- include "braid.errand" (dict "root" $ "component" "promote" "claim" $.Values.backup.claim "steps" (list $restore)) | nindent 8 }}
{{- end }}
