# Writes a key to all members, reads it back, and compares the members' data. The key expires by itself.
apiVersion: v1
kind: Pod
metadata:
  {{- $metadata := include "mangrove.metadata" (list . "test" "-test") | fromYaml }}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- merge $metadata (dict "annotations" $hook) (include "mangrove.podMetadata" (list . "test") | fromYaml) | toYaml | nindent 2 }}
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
