{{/* The parts that several kinds of pods share. */}}

{{/* Takes (list ROOT COMPONENT). The labels omit the chart's version, so that a new version alone restarts nothing. */}}
{{- define "mangrove.podMetadata" -}}
{{- $values := (first .).Values -}}
labels:
  {{- merge (include "mangrove.selectorLabels" . | fromYaml) (default dict $values.podLabels) | toYaml | nindent 2 }}
{{- with $values.podAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "mangrove.podDefaults" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- $context := .Values.podSecurityContext }}
  {{- if .Values.openshift }}{{ $context = omit (default dict $context) "runAsUser" "runAsGroup" "fsGroup" }}{{ end }}
  {{- toYaml $context | nindent 2 }}
{{- range $field := list "serviceAccountName" "imagePullSecrets" }}
{{- with get $.Values $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The scheduling fields of a pod. Takes (list ROOT COMPONENT VALUES), and ignores the fields that VALUES lacks. */}}
{{- define "mangrove.scheduling" -}}
{{- $values := last . -}}
{{- $selector := dict "matchLabels" (include "mangrove.selectorLabels" (initial .) | fromYaml) -}}
{{- $spec := dict -}}
{{- range $field := list "affinity" "nodeSelector" "tolerations" "priorityClassName" -}}
  {{- with get $values $field }}{{ $_ := set $spec $field . }}{{ end -}}
{{- end -}}
{{- $constraints := list -}}
{{- range $values.topologySpreadConstraints -}}
  {{- $constraints = append $constraints (set (deepCopy .) "labelSelector" (default $selector .labelSelector)) -}}
{{- end -}}
{{- with $constraints }}{{ $_ := set $spec "topologySpreadConstraints" . }}{{ end -}}
{{- with $spec }}{{ toYaml . }}{{ end -}}
{{- end }}

{{- define "mangrove.containerDefaults" -}}
{{- $tag := include "mangrove.scalar" (default .Chart.AppVersion .Values.image.tag) -}}
{{- $image := printf "%s:%s" .Values.image.repository $tag -}}
{{- with .Values.image.digest }}{{ $image = printf "%s@%s" $.Values.image.repository . }}{{ end -}}
image: {{ quote $image }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* Prints a value. Helm reads every number in a file as a float, which would print a million as 1e+06. */}}
{{- define "mangrove.scalar" -}}
{{- if kindIs "float64" . }}{{ toJson . }}{{ else if kindIs "slice" . }}{{ join "," . }}{{ else }}{{ . }}{{ end -}}
{{- end }}

{{/* The setting http_names, or nothing if tokens protect all keys or extraEnv sets it. Takes (list ROOT ROLE SETTINGS). */}}
{{- define "mangrove.httpNames" -}}
{{- $root := first . -}}
{{- $isMember := eq (index . 1) "member" -}}
{{- $isNeeded := or (not $root.Values.auth.enabled) $root.Values.httpNames (last .).open_prefix -}}
{{- range ternary $root.Values.extraEnv $root.Values.followers.extraEnv $isMember -}}
  {{- if eq .name "MANGROVE_HTTP_NAMES" }}{{ $isNeeded = false }}{{ end -}}
{{- end -}}
{{- $fullname := include "mangrove.fullname" $root -}}
{{- $hosts := list (print $fullname "-follower") (print $fullname "-local") -}}
{{- /* With TLS, a member advertises the first name. */ -}}
{{- if $isMember }}{{ $hosts = list (print "$(MANGROVE_NAME)." $fullname "-headless") (print $fullname "-headless") $fullname }}{{ end -}}
{{- $names := list -}}
{{- range $hosts -}}
  {{- $host := print . "." $root.Release.Namespace -}}
  {{- $names = concat $names (list (print $host ".svc." $root.Values.clusterDomain) (print $host ".svc") $host .) -}}
{{- end -}}
{{- if $isNeeded }}{{ concat $names (default list $root.Values.httpNames) | join "," }}{{ end -}}
{{- end }}

{{/* The environment of a member or follower. Takes (list ROOT ROLE SETTINGS). */}}
{{- define "mangrove.nodeEnv" -}}
{{- $root := first . -}}
- name: MANGROVE_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
{{- if $root.Values.zoneFromNode }}
- name: MANGROVE_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
- name: MANGROVE_DATA_DIR
  value: /data/node
- name: MANGROVE_HTTP
  value: {{ ternary "[::]:7710" "0.0.0.0:7710" $root.Values.ipv6 | quote }}
{{- with include "mangrove.httpNames" . }}
- name: MANGROVE_HTTP_NAMES
  value: {{ quote . }}
{{- end }}
- name: MANGROVE_REQUIRE_TOKEN
  value: {{ $root.Values.auth.enabled | quote }}
- name: MANGROVE_INSECURE
  value: {{ not (and $root.Values.auth.enabled $root.Values.tls.enabled (not (last .).open_prefix)) | quote }}
{{- if $root.Values.tls.enabled }}
- name: MANGROVE_HTTP_CERT
  value: /etc/mangrove/tls/tls.crt
- name: MANGROVE_HTTP_KEY
  value: /etc/mangrove/tls/tls.key
{{- end }}
{{- $settings := deepCopy (last .) }}
{{- range $key, $value := include "mangrove.redisSettings" (initial .) | fromYaml }}{{ $_ := set $settings $key $value }}{{ end }}
{{- /* An empty prefix selects the node's default, but the node refuses an empty variable. */}}
{{- if not $settings.redis_db0_prefix }}{{ $_ := unset $settings "redis_db0_prefix" }}{{ end }}
{{- range $key, $value := $settings }}
{{- if not (kindIs "invalid" $value) }}
- name: MANGROVE_{{ upper $key }}
  {{- /* Kubernetes expands $(NAME) unless the dollar sign is doubled. */}}
  value: {{ include "mangrove.scalar" $value | replace "$" "$$" | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* A node that waits for others is healthy but not ready, so only /healthz may cause a restart. */}}
{{- define "mangrove.probes" -}}
{{- $scheme := include "mangrove.scheme" . | upper -}}
startupProbe:
  httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
  periodSeconds: 1
  timeoutSeconds: 5
  failureThreshold: 120
livenessProbe:
  httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
  periodSeconds: 2
  timeoutSeconds: 3
  failureThreshold: 2
{{- end }}

{{- define "mangrove.clusterSecretVolume" -}}
- name: cluster-secret
  secret:
    secretName: {{ include "mangrove.clusterSecretName" . | quote }}
    defaultMode: 0440
    items:
      - key: {{ ternary "secret" .Values.clusterSecret.existingSecretKey (empty .Values.clusterSecret.existingSecret) | quote }}
        path: secret
{{- end }}

{{/* The credentials of `mangrove` commands. A command derives the operator token from the cluster secret. */}}
{{- define "mangrove.credentialsEnv" -}}
{{- if .Values.auth.enabled }}
- name: MANGROVE_TOKEN_FILE
  value: /etc/mangrove/cluster/secret
{{- end }}
{{- if .Values.tls.enabled }}
- name: MANGROVE_CA
  value: /etc/mangrove/ca/ca.crt
{{- end }}
{{- end }}

{{- define "mangrove.caVolume" -}}
- name: ca
  secret:
    secretName: {{ .Values.tls.existingSecret | quote }}
    items:
      - key: ca.crt
        path: ca.crt
{{- end }}

{{/* A container that runs one command against the client Service. The mounts come last, so that a caller can add some. */}}
{{- define "mangrove.commandContainer" -}}
{{ include "mangrove.containerDefaults" . }}
resources:
  {{- toYaml .Values.jobResources | nindent 2 }}
env:
  - name: MANGROVE_ENDPOINTS
    value: {{ include "mangrove.serviceUrl" (list . "") }}
  {{- with include "mangrove.credentialsEnv" . }}{{ trim . | nindent 2 }}{{ end }}
volumeMounts:
  {{- if .Values.auth.enabled }}
  - {name: cluster-secret, mountPath: /etc/mangrove/cluster, readOnly: true}
  {{- end }}
  {{- if .Values.tls.enabled }}
  - {name: ca, mountPath: /etc/mangrove/ca, readOnly: true}
  {{- end }}
{{- end }}

{{/* The spec of a pod with such containers. The volumes come last, so that a caller can add some. */}}
{{- define "mangrove.commandPod" -}}
restartPolicy: Never
{{ include "mangrove.podDefaults" . }}
{{ include "mangrove.scheduling" (list . "job" (pick .Values "nodeSelector" "tolerations")) }}
volumes:
  {{- if .Values.auth.enabled }}
  {{- include "mangrove.clusterSecretVolume" . | nindent 2 }}
  {{- end }}
  {{- if .Values.tls.enabled }}
  {{- include "mangrove.caVolume" . | nindent 2 }}
  {{- end }}
{{- end }}
