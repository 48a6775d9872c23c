{{- $gossipAddresses := list }}
{{- $urls := list }}
{{- range until (int .Values.replicaCount) }}
  {{- $host := printf "%s-%d.%s" (include "mangrove.fullname" $) . (include "mangrove.serviceHost" (list $ "-headless")) }}
  {{- $gossipAddresses = append $gossipAddresses (printf "%s:7711" $host) }}
  {{- /* Running followers keep their seeds, so they get only the members that scaling down is unlikely to remove. */}}
  {{- if lt . 3 }}{{ $urls = append $urls (printf "%s://%s:7710" (include "mangrove.scheme" $) $host) }}{{ end }}
{{- end -}}
# These settings depend on replicaCount. They are not in the pod templates, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "mangrove.metadata" (list . "member" "-seeds") | nindent 2 }}
data:
  join: {{ join "," $gossipAddresses | quote }}
  {{- if gt (int .Values.replicaCount) 1 }}
  found: together
  rejoin: "true"
  {{- else }}
  # A single member founds the cluster alone, and has no other member to rejoin.
  found: only-seed
  rejoin: "false"
  {{- end }}
  follow: {{ join "," $urls | quote }}
