{{- if .Values.exports.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "mangrove.metadata" (list . "export" "-export") | nindent 2 }}
spec:
  schedule: {{ .Values.exports.schedule | quote }}
  timeZone: {{ .Values.exports.timeZone | quote }}
  suspend: {{ .Values.exports.suspend }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # The exit code 3 means that an incomplete export was saved. A retry would only add another one.
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes:
              containerName: export
              operator: In
              values: [3]
      # A Job that is stuck would otherwise block all later ones.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          {{- include "mangrove.podMetadata" (list . "export") | nindent 10 }}
        spec:
          {{- include "mangrove.commandPod" . | nindent 10 }}
            - name: exports
              persistentVolumeClaim: {claimName: {{ .Values.exports.existingClaim | quote }}}
          containers:
            - name: export
              args: [export, /exports, --keep, {{ int .Values.exports.keep | quote }}]
              {{- include "mangrove.commandContainer" . | nindent 14 }}
                - {name: exports, mountPath: /exports}
{{- end }}
