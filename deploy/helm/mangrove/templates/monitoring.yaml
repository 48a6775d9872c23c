{{- /* Takes (list ROOT COMPONENT NAME_SUFFIX). */ -}}
{{- define "mangrove.serviceMonitor" -}}
{{- $root := first . -}}
{{- $monitor := $root.Values.metrics.serviceMonitor -}}
{{- $isMember := eq (index . 1) "member" -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "mangrove.metadata" (list $root "metrics" (last .)) | nindent 2 }}
    {{- with $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # Prometheus scrapes every pod of the selected Service, ready or not.
  selector:
    matchLabels:
      {{- include "mangrove.selectorLabels" (initial .) | nindent 6 }}
  endpoints:
    - port: {{ include "mangrove.scheme" $root }}
      scheme: {{ include "mangrove.scheme" $root }}
      interval: {{ $monitor.interval | quote }}
      {{- with $monitor.existingTokenSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      {{- if $root.Values.tls.enabled }}
      {{- $ownSecret := and (not $isMember) $root.Values.followers.existingTlsSecret }}
      tlsConfig:
        serverName: {{ include "mangrove.serviceHost" (list $root (ternary "" (last .) (empty $ownSecret))) }}
        ca:
          secret: {name: {{ default $root.Values.tls.existingSecret $ownSecret | quote }}, key: ca.crt}
      {{- end }}
      relabelings:
        # The alerts take each job whose name begins with "mangrove" for the members of one cluster.
        - {targetLabel: job, replacement: "{{ ternary "mangrove" "followers" $isMember }}/{{ $root.Release.Namespace }}/{{ include "mangrove.fullname" $root }}"}
        # A member's pod keeps its name when it restarts, but not its address.
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}

{{- $monitor := .Values.metrics.serviceMonitor }}
{{- if $monitor.enabled }}
{{ include "mangrove.serviceMonitor" (list . "member" "") }}
{{- /* The value may be absent after `helm upgrade --reuse-values`. */}}
{{- if dig "followers" true $monitor }}
{{- if .Values.followers.deployment.enabled }}
---
{{ include "mangrove.serviceMonitor" (list . "follower" "-follower") }}
{{- end }}
{{- if .Values.followers.daemonSet.enabled }}
---
{{ include "mangrove.serviceMonitor" (list . "local-follower" "-local") }}
{{- end }}
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "mangrove.metadata" (list . "metrics" "") | nindent 2 }}
    {{- with .Values.metrics.prometheusRule.labels | default $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "files/alerts.yaml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- end }}
