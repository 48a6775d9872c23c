{{- /*
The Secret is a hook that runs only if the Secret is missing. It is therefore not part of any revision: a rollback
cannot bring back a secret that has been replaced, and the Secret outlives the release, as the volumes do.
*/ -}}
{{- if not .Values.clusterSecret.existingSecret }}
{{- $name := include "mangrove.fullname" . }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
{{- if $existing }}
  {{- if not (dig "data" "secret" "" $existing) }}
    {{- fail (printf "clusterSecret.existingSecret is empty, but the Secret %s exists and has no key `secret`: set clusterSecret.existingSecret, or choose another fullnameOverride." $name) }}
  {{- end }}
{{- else if include "mangrove.currentReplicas" . }}
  {{- fail (printf "clusterSecret.existingSecret is empty and the Secret %s does not exist, but a new secret would split the running cluster: set clusterSecret.existingSecret to the Secret that the members use." $name) }}
{{- else }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "mangrove.metadata" (list . "member" "") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    # Argo CD renders without `lookup`, and would replace the secret at every sync.
    argocd.argoproj.io/hook: Skip
type: Opaque
data:
  secret: {{ include "mangrove.newSecret" . | b64enc | quote }}
{{- end }}
{{- end }}
