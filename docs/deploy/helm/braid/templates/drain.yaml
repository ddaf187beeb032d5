{{- /* Stores that are to go are drained before anything else happens. If that fails, so does the upgrade.
A rollback runs the hook of the release that it returns to, which cannot know how many stores there will be: so every release has it. */}}
{{- $it := dict "root" . "role" "server" "of" .Values.servers }}
{{- if eq .Values.shape "parts" }}{{ $it = dict "root" . "role" "store" "of" .Values.stores }}{{ end }}
{{- $first := printf "%s-%d" (include "braid.part" $it) (int $it.of.replicas) }}
{{- $isFewer := lt (int $it.of.replicas) (int (include "braid.now" $it)) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "braid.name" . }}-drain
  labels: {{- include "braid.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ ternary "pre-upgrade,pre-rollback" "pre-rollback" $isFewer }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  {{- $steps := list (list "admin" "store" "drain" $first "--and-higher" "--wait" "--timeout=86400") }}
  template: {{- include "braid.errand" (dict "root" . "component" "drain" "claim" "" "steps" $steps) | nindent 4 }}
