{{- /* Flags as the values have them. Helm's numbers would become 1e+06. */}}
{{- define "braid.flags" -}}
{{- $own := list "name" "data-dir" "labels" "initial-cluster" "initial-cluster-token" "placement-endpoints" "listen-client-urls"
  "listen-peer-urls" "listen-metrics-urls" "advertise-client-urls" "advertise-peer-urls" }}
{{- range $name, $value := . }}
{{- if has $name $own }}{{ fail (printf "the chart sets --%s itself: remove it from the flags" $name) }}{{ end }}
- --{{ $name }}={{ if kindIs "string" $value }}{{ $value }}{{ else }}{{ toJson $value }}{{ end }}
{{- end }}
{{- end }}

{{- define "braid.tls.clients" -}}
{{- if include "braid.secret.clients" . }}
- --cert-file=/tls/clients/tls.crt
- --key-file=/tls/clients/tls.key
{{- if .Values.tls.clients.verify }}
- --trusted-ca-file=/tls/clients/ca.crt
- --client-cert-auth
{{- end }}
{{- end }}
{{- end }}

{{- define "braid.tls.peers" -}}
{{- if include "braid.secret.peers" . }}
- --peer-cert-file=/tls/peers/tls.crt
- --peer-key-file=/tls/peers/tls.key
- --peer-trusted-ca-file=/tls/peers/ca.crt
{{- if and .Values.tls.certManager.name (not .Values.tls.peers.secret) }}
- --peer-cert-allowed-cn={{ include "braid.name" . }}-peers
{{- end }}
{{- end }}
{{- end }}

{{- define "braid.harmless" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "braid.user" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not .Values.pods.platformAssignsUser }}
{{- $context = merge $context (dict "runAsUser" 2379 "runAsGroup" 2379 "fsGroup" 2379) }}
{{- end }}
{{- range $field, $value := .Values.pods.securityContext }}{{ $_ := set $context $field $value }}{{ end }}
{{- toYaml $context }}
{{- end }}

{{- /* Sidecars are init containers that keep running. So they start before braid, stop after it, and let a job complete. */}}
{{- define "braid.sidecars" -}}
{{- range . }}
- {{ merge (dict "restartPolicy" "Always") . | toYaml | indent 2 | trim }}
{{- end }}
{{- end }}

{{- /* The part of a pod's spec that all pods of the chart share. */}}
{{- define "braid.podSettings" -}}
{{- $v := .Values -}}
# Variables such as BRAID_PORT would be read as settings.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{- include "braid.user" . | nindent 2 }}
{{- with $v.image.pullSecrets }}
imagePullSecrets:
{{- range . }}
- name: {{ . }}
{{- end }}
{{- end }}
{{- with $v.pods.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $v.pods.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $v.pods.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with $v.pods.serviceAccountName }}
serviceAccountName: {{ . }}
{{- end }}
{{- end }}

{{- /* Those that run as the same role. */}}
{{- define "braid.kin" -}}
{{ include "braid.selector" .root }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{- /* Proxies may share a machine if there is no other: they keep nothing, and a new one starts beside the old ones. */}}
{{- define "braid.apart" -}}
{{- if and (eq .root.Values.spread.hosts "required") (ne .role "proxy") -}}
requiredDuringSchedulingIgnoredDuringExecution:
- topologyKey: kubernetes.io/hostname
  labelSelector:
    matchLabels: {{- include "braid.kin" . | nindent 6 }}
{{- else -}}
preferredDuringSchedulingIgnoredDuringExecution:
- weight: 100
  podAffinityTerm:
    topologyKey: kubernetes.io/hostname
    labelSelector:
      matchLabels: {{- include "braid.kin" . | nindent 8 }}
{{- end }}
{{- end }}

{{- /* One process: `role` with its own `args`, and what the values have for it (`of`). */}}
{{- define "braid.pod" -}}
{{- $root := .root }}{{ $v := $root.Values }}
{{- $serves := has .role (list "server" "proxy") }}
{{- $credential := ternary ($v.peerCredentialSecret | default "") "" (has .role (list "store" "proxy")) }}
{{- $keeps := ne .role "proxy" -}}
metadata:
  labels:
    {{- include "braid.kin" . | nindent 4 }}
    {{- with include "braid.podLabels" $root }}{{ . | nindent 4 }}{{ end }}
  {{- with $v.pods.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "braid.podSettings" $root | nindent 2 }}
  terminationGracePeriodSeconds: 60
  affinity:
    podAntiAffinity: {{- include "braid.apart" . | nindent 6 }}
  topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq $v.spread.zones "required") }}
    labelSelector:
      matchLabels: {{- include "braid.kin" . | nindent 8 }}
  {{- with .of.sidecars }}
  initContainers: {{- include "braid.sidecars" . | trim | nindent 2 }}
  {{- end }}
  containers:
  - name: braid
    image: {{ include "braid.image" $root }}
    imagePullPolicy: {{ $v.image.pullPolicy }}
    args:
    - {{ .role }}
    - --name=$(POD)
    {{- if $keeps }}
    # A subdirectory, because the volume's root may contain lost+found.
    - --data-dir=/data/braid
    - --listen-peer-urls={{ include "braid.scheme.peers" $root }}://0.0.0.0:2380
    {{- end }}
    {{- if $serves }}
    - --listen-client-urls={{ include "braid.scheme.clients" $root }}://0.0.0.0:2379
    {{- with include "braid.tls.clients" $root | trim }}{{ . | nindent 4 }}{{ end }}
    {{- end }}
    - --listen-metrics-urls=http://0.0.0.0:2381
    {{- with include "braid.tls.peers" $root | trim }}{{ . | nindent 4 }}{{ end }}
    {{- if and (include "braid.isSwitching" $root) (not (hasKey .of.flags "peer-tls-optional")) }}
    - --peer-tls-optional=true
    {{- end }}
    {{- if $credential }}
    - --peer-credential-file=/peer-credential/credential
    {{- end }}
    {{- range .args }}
    - {{ . }}
    {{- end }}
    {{- with include "braid.flags" .of.flags | trim }}{{ . | nindent 4 }}{{ end }}
    env:
    - name: POD
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    {{- if $keeps }}
    - name: HOST
      valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
    # Empty before Kubernetes 1.35, and where machines have no zones.
    - name: ZONE
      valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
    {{- end }}
    ports:
    {{- if $serves }}
    - {name: client, containerPort: 2379}
    {{- end }}
    {{- if $keeps }}
    - {name: peer, containerPort: 2380}
    {{- end }}
    - {name: metrics, containerPort: 2381}
    # A process that waits for others is alive. Readiness requires a quorum and its data.
    livenessProbe:
      httpGet: {path: /livez, port: metrics}
      periodSeconds: 10
      timeoutSeconds: 5
      failureThreshold: 6
    readinessProbe:
      httpGet: {path: /readyz, port: metrics}
      periodSeconds: 5
      timeoutSeconds: 5
    # Opening a large database is slow.
    startupProbe:
      httpGet: {path: /livez, port: metrics}
      periodSeconds: 5
      failureThreshold: 120
    {{- if $serves }}
    # Until then clients may still be sent here.
    lifecycle: {preStop: {sleep: {seconds: 5}}}
    {{- end }}
    resources: {{- toYaml .of.resources | nindent 6 }}
    securityContext: {{- include "braid.harmless" $root | nindent 6 }}
    volumeMounts:
    - {name: tmp, mountPath: /tmp}
    {{- if $keeps }}
    - {name: data, mountPath: /data}
    {{- end }}
    {{- if and $serves (include "braid.secret.clients" $root) }}
    - {name: tls-clients, mountPath: /tls/clients, readOnly: true}
    {{- end }}
    {{- if include "braid.secret.peers" $root }}
    - {name: tls-peers, mountPath: /tls/peers, readOnly: true}
    {{- end }}
    {{- if $credential }}
    - {name: peer-credential, mountPath: /peer-credential, readOnly: true}
    {{- end }}
  volumes:
  - name: tmp
    emptyDir: {}
  {{- if and $serves (include "braid.secret.clients" $root) }}
  - name: tls-clients
    secret: {secretName: {{ include "braid.secret.clients" $root }}}
  {{- end }}
  {{- if include "braid.secret.peers" $root }}
  - name: tls-peers
    secret: {secretName: {{ include "braid.secret.peers" $root }}}
  {{- end }}
  {{- with $credential }}
  - name: peer-credential
    secret: {secretName: {{ . }}}
  {{- end }}
  {{- with $v.pods.volumes }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- /* Processes that keep something, each with a name and a disk of its own. */}}
{{- define "braid.set" -}}
{{- $root := .root }}
{{- include "braid.guards.update" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "braid.part" . }}
  labels:
    {{- include "braid.labels" $root | nindent 4 }}
    app.kubernetes.io/component: {{ .role }}
spec:
  serviceName: {{ include "braid.name" $root }}-peers
  replicas: {{ .of.replicas }}
  # Initial members become ready only together. Updates still roll one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "braid.kin" . | nindent 6 }}
  template: {{- include "braid.pod" . | nindent 4 }}
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .of.disk.class }}
      storageClassName: {{ . }}
      {{- end }}
      resources: {requests: {storage: {{ .of.disk.size }}}}
---
# One at a time, so each region keeps its quorum. One of two is not a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "braid.part" . }}
  labels:
    {{- include "braid.labels" $root | nindent 4 }}
    app.kubernetes.io/component: {{ .role }}
spec:
  maxUnavailable: {{ ternary 1 0 (ge (int .of.replicas) 3) }}
  selector:
    matchLabels: {{- include "braid.kin" . | nindent 6 }}
{{- end }}

{{- /* How many of them run now; without a cluster to ask, as many as there shall be. */}}
{{- define "braid.now" -}}
{{- $set := lookup "apps/v1" "StatefulSet" .root.Release.Namespace (include "braid.part" .) }}
{{- if $set }}{{ $set.spec.replicas }}{{ else }}{{ .of.replicas }}{{ end }}
{{- end }}
