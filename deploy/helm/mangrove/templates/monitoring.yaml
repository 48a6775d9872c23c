{{- $monitor := .Values.metrics.serviceMonitor }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "mangrove.metadata" (list . "metrics" "") | nindent 2 }}
    {{- with $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # This selects the headless Service, which also lists the members that are not ready.
  selector:
    matchLabels:
      {{- include "mangrove.selectorLabels" (list . "member") | nindent 6 }}
  endpoints:
    - port: {{ include "mangrove.scheme" . }}
      scheme: {{ include "mangrove.scheme" . }}
      interval: {{ $monitor.interval | quote }}
      {{- with $monitor.existingTokenSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      {{- if .Values.tls.enabled }}
      tlsConfig:
        serverName: {{ include "mangrove.serviceHost" (list . "") }}
        ca:
          secret: {name: {{ .Values.tls.existingSecret | quote }}, key: ca.crt}
      {{- end }}
      relabelings:
        # The alerts need one job per cluster, with a name that begins with "mangrove".
        - {targetLabel: job, replacement: "mangrove/{{ .Release.Namespace }}/{{ include "mangrove.fullname" . }}"}
        # A pod keeps its name when it restarts, but not its address.
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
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
