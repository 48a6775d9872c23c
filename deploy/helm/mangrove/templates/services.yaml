apiVersion: v1
kind: Service
metadata:
  {{- include "mangrove.metadata" (list . "client" "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.sessionAffinity }}
  sessionAffinity: {{ . }}
  {{- end }}
  selector:
    {{- include "mangrove.selectorLabels" (list . "member") | nindent 4 }}
  ports:
    {{- include "mangrove.servicePorts" (list . "member" .Values.service.port) | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "mangrove.metadata" (list . "member" "-headless") | nindent 2 }}
spec:
  clusterIP: None
  # A member must find the others before it can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "mangrove.selectorLabels" (list . "member") | nindent 4 }}
  ports:
    {{- include "mangrove.servicePorts" (list . "member" 7710) | nindent 4 }}
    - {name: tcp-gossip, port: 7711, targetPort: gossip}
    - {name: udp-heartbeats, port: 7711, targetPort: heartbeats, protocol: UDP}
