{{- /* Refuses installations and upgrades that would lose something, before anything is changed. Needs a cluster to ask: `helm template` refuses nothing. */}}
{{- define "braid.guards" -}}
{{- $name := include "braid.name" . }}{{ $isServers := eq .Values.shape "servers" }}
{{- $again := "reuse the values of this release with --reset-then-reuse-values" }}
{{- $other := include "braid.part" (dict "root" . "role" (ternary "placement" "server" $isServers)) }}
{{- if include "braid.has" (list . "apps/v1" "StatefulSet" $other) }}
{{- fail (printf "shape=%s would replace this release by an empty cluster: %s" .Values.shape $again) }}
{{- end }}
{{- if and .Release.IsInstall (include "braid.has" (list . "v1" "PersistentVolumeClaim" (printf "data-%s-0" $other))) }}
{{- fail (printf "shape=%s would start an empty cluster beside the disks of an earlier release: set shape=%s to continue with them, or first delete the PersistentVolumeClaim data-%s-0" .Values.shape (ternary "parts" "servers" $isServers) $other) }}
{{- end }}
{{- if and (not .Values.backup.to) (include "braid.has" (list . "batch/v1" "CronJob" (printf "%s-backup" $name))) }}
{{- fail (printf "without backup.to there would be no more backups: %s, or first delete the CronJob %s-backup" $again $name) }}
{{- end }}
{{- $front := include "braid.part" (dict "root" . "role" (ternary "server" "proxy" $isServers)) }}
{{- $runs := ternary "StatefulSet" "Deployment" $isServers }}
{{- if and (contains "--cert-file=/tls/clients/" (include "braid.args" (list . $runs $front))) (not (include "braid.secret.clients" .)) }}
{{- fail (printf "without tls.clients the clients of this release would be refused, because they expect TLS: %s, or first delete the %s %s with --cascade=orphan" $again $runs $front) }}
{{- end }}
{{- /* While a cluster changes to TLS or back, all its processes have to accept both. */}}
{{- $hasTLS := ne (include "braid.secret.peers" .) "" }}
{{- $isSwitching := include "braid.isSwitching" . }}{{ $generated := include "braid.secret.generated" . }}
{{- range $kind, $role := ternary (dict "servers" "server") (dict "placement" "placement" "stores" "store" "proxies" "proxy") $isServers }}
{{- $args := include "braid.args" (list $ (ternary "Deployment" "StatefulSet" (eq $role "proxy")) (include "braid.part" (dict "root" $ "role" $role))) }}
{{- $hadTLS := contains "--peer-cert-file=/tls/peers/" $args }}
{{- if and $hadTLS (not $hasTLS) (not (contains "--peer-tls-optional=true" $args)) }}
{{- fail (printf "without tls.peers the pods that restart first could not reach the others, which expect TLS: %s; to disable TLS, first upgrade with %s.flags.peer-tls-optional=true" $again $kind) }}
{{- end }}
{{- $flags := (get $.Values $kind).flags }}
{{- if and $isSwitching (hasKey $flags "peer-tls-optional") (ne (toString (get $flags "peer-tls-optional")) "true") }}
{{- fail (printf "with tls.peers the pods that restart first could not reach the others, which have no TLS yet: remove %s.flags.peer-tls-optional" $kind) }}
{{- end }}
{{- end }}
{{- if and $hasTLS (ne (include "braid.secret.peers" .) $generated) (include "braid.mountsGenerated" .) }}
{{- fail (printf "the pods that restart first could not reach the others, which trust only the generated CA: set tls.peers.secret=%s to keep that, or see docs/operations/helm.md for how to replace it" $generated) }}
{{- end }}
{{- end }}

{{- /* The specs of the release's pods and of their templates, as a JSON array. */}}
{{- define "braid.runningSpecs" -}}
{{- $specs := list }}
{{- range $role, $kind := dict "server" "StatefulSet" "placement" "StatefulSet" "store" "StatefulSet" "proxy" "Deployment" }}
{{- with lookup "apps/v1" $kind $.Release.Namespace (include "braid.part" (dict "root" $ "role" $role)) }}
{{- $specs = append $specs .spec.template.spec }}
{{- end }}
{{- end }}
{{- /* Pods outlive their template during a rollout, and after --cascade=orphan. One that was evicted stays listed. */}}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $hasEnded := has (dig "status" "phase" "" .) (list "Failed" "Succeeded") }}
{{- if and (eq (get $labels "app.kubernetes.io/name") "braid") (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (not $hasEnded) }}
{{- $specs = append $specs .spec }}
{{- end }}
{{- end }}
{{- toJson $specs }}
{{- end }}

{{- /* Whether this upgrade turns peer TLS on while some pods run without it. Then the new pods accept both, until the next upgrade. */}}
{{- define "braid.isSwitching" -}}
{{- if include "braid.secret.peers" . }}
{{- range include "braid.runningSpecs" . | fromJsonArray }}
{{- $args := list }}
{{- range .containers }}{{ $args = concat $args (.args | default list) }}{{ end }}
{{- if not (has "--peer-cert-file=/tls/peers/tls.crt" $args) }}yes{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Whether pods of the release use the generated certificate. */}}
{{- define "braid.mountsGenerated" -}}
{{- range include "braid.runningSpecs" . | fromJsonArray }}
{{- range .volumes }}{{ if eq (dig "secret" "secretName" "" .) (include "braid.secret.generated" $) }}yes{{ end }}{{ end }}
{{- end }}
{{- end }}

{{- /* Whether the release has an object: a list of root, API version, kind and name. */}}
{{- define "braid.has" -}}
{{- $root := index . 0 }}
{{- with lookup (index . 1) (index . 2) $root.Release.Namespace (index . 3) }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" .) $root.Release.Name }}yes{{ end }}
{{- end }}
{{- end }}

{{- /* The flags of the pods that run now, one a line: a list of root, kind and name. Empty if there are none. */}}
{{- define "braid.args" -}}
{{- $root := index . 0 }}
{{- with lookup "apps/v1" (index . 1) $root.Release.Namespace (index . 2) }}
{{- join "\n" (first .spec.template.spec.containers).args }}
{{- end }}
{{- end }}

{{- /* Kubernetes replaces pods one by one, but also while another one is down. And it cannot change their disks. */}}
{{- define "braid.guards.update" -}}
{{- $set := lookup "apps/v1" "StatefulSet" .root.Release.Namespace (include "braid.part" .) }}
{{- range dig "spec" "volumeClaimTemplates" list $set }}
{{- $has := dig "spec" "resources" "requests" "storage" "" . }}{{ $wanted := $.of.disk.size }}
{{- if ne (include "braid.bytes" $has) (include "braid.bytes" $wanted) }}
{{- fail (printf "Kubernetes cannot change the disks of %s from %s to %s: see docs/operations/helm.md for how to expand disks" (include "braid.part" $) $has $wanted) }}
{{- end }}
{{- $had := dig "spec" "storageClassName" "" . }}{{ $class := $.of.disk.class | default "" }}
{{- if ne $had $class }}
{{- fail (printf "Kubernetes cannot change the disks of %s from class %q to %q: keep disk.class" (include "braid.part" $) $had $class) }}
{{- end }}
{{- end }}
{{- if and $set (not .root.Values.updateWhileDown) }}
{{- $ready := int (dig "status" "readyReplicas" 0 $set) }}{{ $stay := min (int $set.spec.replicas) (int .of.replicas) }}
{{- /* If none is ready, there is nothing to lose. */}}
{{- if and (gt $ready 0) (lt $ready (int $stay)) }}
{{- fail (printf "only %d of %d pods of %s are ready, and an update would stop one more: wait for them, or set updateWhileDown=true if this update repairs them" $ready (int $set.spec.replicas) (include "braid.part" .)) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* How many bytes a size such as 1.5Gi is. Kubernetes writes it as 1536Mi, and 1.1Gi as 1181116006400m. */}}
{{- define "braid.bytes" -}}
{{- $unit := regexReplaceAll "^[0-9.]+" . "" }}
{{- $factors := dict "m" 1e-3 "" 1 "k" 1e3 "K" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 }}
{{- mulf (float64 (trimSuffix $unit .)) (get $factors $unit) }}
{{- end }}
