# An application with a follower as its sidecar. The application reads from 127.0.0.1:7710 without a network hop.
# This file expects the release `mangrove` in the same namespace, without access tokens or TLS.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sidecar-example
spec:
  replicas: 1
  selector:
    matchLabels: {app: sidecar-example}
  template:
    metadata:
      labels: {app: sidecar-example}
    spec:
      securityContext:
        runAsNonRoot: true
        # On OpenShift, remove the next line.
        runAsUser: 7710
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # With `restartPolicy: Always`, the follower starts before the application and stops after it.
        - name: mangrove
          image: mangrove:local
          restartPolicy: Always
          args: [serve]
          env:
            - name: MANGROVE_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: MANGROVE_FOLLOW
              valueFrom:
                configMapKeyRef: {name: mangrove-seeds, key: follow}
            - {name: MANGROVE_HTTP, value: "127.0.0.1:7710"}
            - {name: MANGROVE_MEMORY, value: "on"}
          # The application starts once the follower has all data. The kubelet cannot reach the pod's loopback address.
          startupProbe:
            exec:
              command: [mangrove, health]
            periodSeconds: 1
            timeoutSeconds: 3
            failureThreshold: 300
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        # Replace this container with your application. This one prints the changes to the keys under flags/.
        - name: app
          image: mangrove:local
          args: [watch, flags/, --endpoint, "http://127.0.0.1:7710"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
