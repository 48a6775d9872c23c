{{/* Names, labels and addresses. */}}

{{- define "mangrove.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" -}}
{{- end }}

{{/* The name of a CronJob may have 52 characters, which leaves 45 before the suffix "-export". */}}
{{- define "mangrove.fullname" -}}
{{- $name := include "mangrove.name" . -}}
{{- $default := ternary .Release.Name (printf "%s-%s" .Release.Name $name) (contains $name .Release.Name) -}}
{{- default $default .Values.fullnameOverride | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{- define "mangrove.releaseSelectorLabels" -}}
app.kubernetes.io/name: {{ include "mangrove.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Takes (list ROOT COMPONENT). */}}
{{- define "mangrove.selectorLabels" -}}
{{ include "mangrove.releaseSelectorLabels" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Takes (list ROOT COMPONENT). */}}
{{- define "mangrove.labels" -}}
{{- $root := first . -}}
{{ include "mangrove.selectorLabels" . }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The metadata of a resource. Takes (list ROOT COMPONENT NAME_SUFFIX). The labels come last, so that a caller can add some. */}}
{{- define "mangrove.metadata" -}}
{{- $root := first . -}}
name: {{ print (include "mangrove.fullname" $root) (last .) | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "mangrove.labels" (initial .) | nindent 2 }}
{{- end }}

{{- define "mangrove.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{/* The DNS name of a Service. Takes (list ROOT NAME_SUFFIX). */}}
{{- define "mangrove.serviceHost" -}}
{{- $root := first . -}}
{{ include "mangrove.fullname" $root }}{{ last . }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end }}

{{/* The URL of a Service for clients. Takes (list ROOT NAME_SUFFIX). */}}
{{- define "mangrove.serviceUrl" -}}
{{ include "mangrove.scheme" (first .) }}://{{ include "mangrove.serviceHost" . }}:{{ int (first .).Values.service.port }}
{{- end }}

{{/* The ports of a Service that clients use. Takes (list ROOT ROLE HTTP_PORT). */}}
{{- define "mangrove.servicePorts" -}}
{{- $root := first . -}}
- name: {{ include "mangrove.scheme" $root }}
  port: {{ int (last .) }}
  targetPort: http
  {{- with $root.Values.service.appProtocol }}
  appProtocol: {{ quote . }}
  {{- end }}
{{- $redisPort := include "mangrove.redisPort" (initial .) | int }}
{{- if and $redisPort (ne $redisPort (int (last .))) }}
{{- /* The name's prefix keeps a service mesh from parsing the protocol. */}}
- {name: tcp-redis, port: {{ $redisPort }}, targetPort: redis}
{{- end }}
{{- end }}

{{- define "mangrove.clusterSecretName" -}}
{{ default (include "mangrove.fullname" .) .Values.clusterSecret.existingSecret }}
{{- end }}

{{/* The number of replicas that the StatefulSet has now. Empty if it does not exist, or under `helm template`. */}}
{{- define "mangrove.currentReplicas" -}}
{{ lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mangrove.fullname" .) | dig "spec" "replicas" "" }}
{{- end }}
