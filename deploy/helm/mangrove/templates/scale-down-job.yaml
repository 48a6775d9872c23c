{{- /*
These hooks make the extra members leave before Helm removes their pods.

An upgrade has the hook only if it scales down, so that other upgrades also work while the cluster is down. If the hook
fails, Helm changes nothing.

A rollback uses the hooks that were rendered for its target revision, so every revision has one for that. It lets the
rollback continue after a failure, because a rollback is how users recover a broken cluster.
*/ -}}
{{- $hooks := dict "pre-rollback" "-rollback" -}}
{{- if gt (include "mangrove.currentReplicas" . | int) (int .Values.replicaCount) -}}
  {{- $_ := set $hooks "pre-upgrade" "-scale-down" -}}
{{- end -}}
{{- range $hook, $suffix := $hooks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "mangrove.metadata" (list $ "scale-down" $suffix) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 1
  activeDeadlineSeconds: 3600
  # The log stays available for an hour.
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      {{- include "mangrove.podMetadata" (list $ "scale-down") | nindent 6 }}
    spec:
      {{- include "mangrove.commandPod" $ | nindent 6 }}
      containers:
        - name: scale-down
          args:
            - scale-down
            - {{ include "mangrove.fullname" $ | quote }}
            - {{ int $.Values.replicaCount | quote }}
            - --yes
            {{- if eq $hook "pre-rollback" }}
            - --best-effort
            {{- end }}
          {{- include "mangrove.commandContainer" $ | nindent 10 }}
{{- end }}
