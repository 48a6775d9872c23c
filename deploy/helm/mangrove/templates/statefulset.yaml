{{- $fullname := include "mangrove.fullname" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "mangrove.metadata" (list . "member" "") | nindent 2 }}
spec:
  replicas: {{ int .Values.replicaCount }}
  serviceName: {{ $fullname }}-headless
  # The members found the cluster together, so none is ready before all have started.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "mangrove.selectorLabels" (list . "member") | nindent 6 }}
  template:
    metadata:
      {{- include "mangrove.podMetadata" (list . "member") | nindent 6 }}
    spec:
      {{- include "mangrove.podDefaults" . | nindent 6 }}
      {{- include "mangrove.scheduling" (list . "member" .Values) | nindent 6 }}
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      containers:
        - name: mangrove
          {{- include "mangrove.containerDefaults" . | nindent 10 }}
          args: [serve]
          env:
            {{- include "mangrove.nodeEnv" (list . "member" .Values.settings) | nindent 12 }}
            - name: MANGROVE_GOSSIP
              value: {{ ternary "[::]:7711" "0.0.0.0:7711" .Values.ipv6 | quote }}
            - name: MANGROVE_ADVERTISE
              value: $(MANGROVE_NAME).{{ include "mangrove.serviceHost" (list . "-headless") }}:7711
            {{- range list "join" "found" "rejoin" }}
            - name: MANGROVE_{{ upper . }}
              valueFrom:
                configMapKeyRef: {name: {{ $fullname }}-seeds, key: {{ . }}}
            {{- end }}
            - name: MANGROVE_SECRET_FILE
              value: /etc/mangrove/cluster/secret
            {{- with include "mangrove.credentialsEnv" . }}{{ trim . | nindent 12 }}{{ end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7710}
            {{- with include "mangrove.redisPort" (list . "member") }}
            - {name: redis, containerPort: {{ . }}}
            {{- end }}
            - {name: gossip, containerPort: 7711}
            - {name: heartbeats, containerPort: 7711, protocol: UDP}
          {{- include "mangrove.probes" . | nindent 10 }}
          lifecycle:
            # The Service stops sending new connections in this time, even to an image that has no drain_time.
            preStop:
              sleep: {seconds: 5}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster-secret, mountPath: /etc/mangrove/cluster, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/mangrove/tls, readOnly: true}
            - {name: ca, mountPath: /etc/mangrove/ca, readOnly: true}
            {{- end }}
      volumes:
        {{- include "mangrove.clusterSecretVolume" . | nindent 8 }}
        {{- if .Values.tls.enabled }}
        - name: tls
          secret: {secretName: {{ .Values.tls.existingSecret | quote }}, defaultMode: 0440}
        {{- include "mangrove.caVolume" . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
