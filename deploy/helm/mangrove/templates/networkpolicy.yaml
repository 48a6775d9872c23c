{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "mangrove.metadata" (list . "member" "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "mangrove.releaseSelectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 7711, protocol: TCP}
        - {port: 7711, protocol: UDP}
      from:
        - podSelector:
            matchLabels:
              {{- include "mangrove.selectorLabels" (list . "member") | nindent 14 }}
    - ports:
        - {port: 7710, protocol: TCP}
        {{- range list (include "mangrove.redisPort" (list . "member")) (include "mangrove.redisPort" (list . "follower")) | compact | uniq }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
      {{- with .Values.networkPolicy.httpFrom }}
      from:
        - podSelector:
            matchLabels:
              {{- include "mangrove.releaseSelectorLabels" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
