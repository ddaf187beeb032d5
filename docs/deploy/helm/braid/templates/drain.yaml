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
{{- /* With fewer servers, --initial-cluster changes, so Kubernetes restarts the others one by one. That must cost no quorum.
It is a job of its own, because a rollback has to work while a pod is down. */}}
{{- $isRedundant := and (ge (int $it.of.replicas) 3) (ge (int (get $it.of.flags "replicas" | default 3)) 3) }}
{{- if and $isFewer $isRedundant (eq $it.role "server") (not .Values.updateWhileDown) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "braid.name" . }}-can-stop
  labels: {{- include "braid.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  {{- $leaving := list }}
  {{- range untilStep (int $it.of.replicas) (int (include "braid.now" $it)) 1 }}
  {{- $leaving = append $leaving (printf "%s-%d" (include "braid.part" $it) .) }}
  {{- end }}
  {{- $step := list "admin" "can-stop" (printf "--without=%s" (join "," $leaving)) "--wait" "--timeout=86400" "--allow-unknown" }}
  {{- $steps := list $step }}
  template: {{- include "braid.errand" (dict "root" . "component" "can-stop" "claim" "" "steps" $steps) | nindent 4 }}
{{- end }}
