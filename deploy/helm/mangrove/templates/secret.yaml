{{- if not .Values.clusterSecret.existingSecret }}
{{- $name := include "mangrove.fullname" . }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "secret" "" }}
{{- if and (not $existing) (include "mangrove.currentReplicas" .) }}
  {{- fail (printf "clusterSecret.existingSecret is empty and the Secret %s does not exist, but a new secret would split the running cluster: set clusterSecret.existingSecret to the Secret that the members use." $name) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "mangrove.metadata" (list . "member" "") | nindent 2 }}
  annotations:
    # The members' volumes outlive the release, and the operator token is derived from this secret.
    helm.sh/resource-policy: keep
type: Opaque
data:
  secret: {{ $existing | default (include "mangrove.newSecret" . | b64enc) | quote }}
{{- end }}
