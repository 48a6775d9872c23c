{{- /* The pod template of a follower. Takes (list ROOT COMPONENT SCHEDULING_VALUES). */ -}}
{{- define "mangrove.followerPod" -}}
{{- $root := first . -}}
{{- $followers := $root.Values.followers -}}
{{- $settings := mergeOverwrite (pick $root.Values.settings "value_bytes_max" "zone") (default dict $followers.settings) -}}
metadata:
  {{- include "mangrove.podMetadata" (initial .) | nindent 2 }}
spec:
  {{- include "mangrove.podDefaults" $root | nindent 2 }}
  {{- include "mangrove.scheduling" (append (initial .) (merge (pick $followers "priorityClassName") (last .))) | nindent 2 }}
  terminationGracePeriodSeconds: {{ int $root.Values.terminationGracePeriodSeconds }}
  containers:
    - name: mangrove
      {{- include "mangrove.containerDefaults" $root | nindent 6 }}
      args: [serve]
      env:
        {{- include "mangrove.nodeEnv" (list $root "follower" $settings) | nindent 8 }}
        - name: MANGROVE_FOLLOW
          valueFrom:
            configMapKeyRef: {name: {{ include "mangrove.fullname" $root }}-seeds, key: follow}
        {{- if $followers.relay }}
        - name: POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: MANGROVE_RELAY
          value: {{ include "mangrove.scheme" $root }}://{{ ternary "[$(POD_IP)]" "$(POD_IP)" $root.Values.ipv6 }}:7710
        {{- end }}
        {{- if $followers.existingTokenSecret }}
        - name: MANGROVE_FOLLOW_TOKEN_FILE
          value: /etc/mangrove/follow/token
        {{- end }}
        {{- if $root.Values.tls.enabled }}
        - name: MANGROVE_FOLLOW_CA
          value: /etc/mangrove/ca/ca.crt
        {{- end }}
        {{- with $followers.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - {name: http, containerPort: 7710}
        {{- with include "mangrove.redisPort" (list $root "follower") }}
        - {name: redis, containerPort: {{ . }}}
        {{- end }}
      {{- include "mangrove.probes" $root | nindent 6 }}
      resources:
        {{- toYaml $followers.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /data}
        {{- if $followers.existingTokenSecret }}
        - {name: token, mountPath: /etc/mangrove/follow, readOnly: true}
        {{- end }}
        {{- if $root.Values.tls.enabled }}
        - {name: tls, mountPath: /etc/mangrove/tls, readOnly: true}
        - {name: ca, mountPath: /etc/mangrove/ca, readOnly: true}
        {{- end }}
  volumes:
    - name: data
      emptyDir: {}
    {{- with $followers.existingTokenSecret }}
    - name: token
      secret:
        secretName: {{ quote . }}
        defaultMode: 0440
        items:
          - {key: token, path: token}
    {{- end }}
    {{- if $root.Values.tls.enabled }}
    - name: tls
      secret: {secretName: {{ default $root.Values.tls.existingSecret $followers.existingTlsSecret | quote }}, defaultMode: 0440}
    {{- include "mangrove.caVolume" $root | nindent 4 }}
    {{- end }}
{{- end }}

{{- if .Values.followers.deployment.enabled }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "mangrove.metadata" (list . "follower" "-follower") | nindent 2 }}
spec:
  replicas: {{ int .Values.followers.deployment.replicaCount }}
  strategy:
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "mangrove.selectorLabels" (list . "follower") | nindent 6 }}
  template:
    {{- include "mangrove.followerPod" (list . "follower" .Values.followers.deployment) | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "mangrove.metadata" (list . "follower" "-follower") | nindent 2 }}
spec:
  {{- with .Values.service.sessionAffinity }}
  sessionAffinity: {{ . }}
  {{- end }}
  selector:
    {{- include "mangrove.selectorLabels" (list . "follower") | nindent 4 }}
  ports:
    {{- include "mangrove.servicePorts" (list . "follower" .Values.service.port) | nindent 4 }}
{{- end }}

{{- if .Values.followers.daemonSet.enabled }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "mangrove.metadata" (list . "local-follower" "-local") | nindent 2 }}
spec:
  # The clients on a node have no other follower, so the new pod must be ready before the old one stops.
  updateStrategy:
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "mangrove.selectorLabels" (list . "local-follower") | nindent 6 }}
  template:
    {{- include "mangrove.followerPod" (list . "local-follower" .Values.followers.daemonSet) | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "mangrove.metadata" (list . "local-follower" "-local") | nindent 2 }}
spec:
  internalTrafficPolicy: Local
  selector:
    {{- include "mangrove.selectorLabels" (list . "local-follower") | nindent 4 }}
  ports:
    {{- include "mangrove.servicePorts" (list . "follower" .Values.service.port) | nindent 4 }}
{{- end }}
