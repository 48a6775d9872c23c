# Writes a key to all members, reads it back, and compares the members' data. The key expires by itself.
apiVersion: v1
kind: Pod
metadata:
  {{- include "mangrove.metadata" (list . "test" "-test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "mangrove.commandPod" . | nindent 2 }}
  initContainers:
    - name: write
      args: [put, helm-test/{{ include "mangrove.fullname" . }}, ok, --ttl, 1m, --w, all]
      {{- include "mangrove.commandContainer" . | nindent 6 }}
    - name: read
      args: [get, helm-test/{{ include "mangrove.fullname" . }}, --r, all]
      {{- include "mangrove.commandContainer" . | nindent 6 }}
  containers:
    - name: verify
      args: [verify]
      {{- include "mangrove.commandContainer" . | nindent 6 }}
