# nginx with an agent as its sidecar. Build the image from the Dockerfile in this directory, and set the endpoint.
#
#     mangrove bundle publish web deploy/bundles/nginx
#     kubectl create secret generic web-agent --from-literal=token="$(mangrove token new web-agent --read bundles/web/ --report)"
#     kubectl apply -f deploy/bundles/sidecar.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 3
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      # The agent sends a signal to nginx. Its name is that of the pod.
      shareProcessNamespace: true
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 7710, fsGroup: 7710, seccompProfile: {type: RuntimeDefault}}
      volumes:
        - {name: data, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
      initContainers:
        - name: first-revision
          image: &image mangrove-nginx:local
          securityContext: &security {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [mangrove, bundle, sync, web, /data/web, --once]
          args:
            - &check --check=nginx -t -q -c "$PWD/nginx.conf"
          env: &env
            - {name: MANGROVE_ENDPOINTS, value: "http://mangrove:7710"}
            - name: MANGROVE_TOKEN
              valueFrom:
                secretKeyRef: {name: web-agent, key: token, optional: true}
          # Mount the whole directory, because the links in `current` lead to `versions`.
          volumeMounts: &mounts
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: nginx
          image: *image
          securityContext: *security
          # If nginx cannot start with a revision, it must try the next one sooner than Kubernetes would restart it.
          command: [sh, -c]
          args:
            - trap 'kill -s QUIT $!; wait; exit' TERM; while :; do nginx -c "/data/web/current/nginx.conf" -g 'daemon off;' & wait; sleep 1; done
          volumeMounts: *mounts
          readinessProbe:
            httpGet: {path: /version, port: 8080}
        - name: agent
          image: *image
          securityContext: *security
          command: [mangrove, bundle, sync, web, /data/web]
          args:
            - *check
            # The signal fails while nginx is down, so only the health check decides.
            - --reload=nginx -s reload -c "$PWD/nginx.conf" || true
            - --health=v=$$(curl -fsS http://127.0.0.1:8080/version) || exit; grep -qxF "return 200 $v;" version.conf || { echo "nginx serves version $v, not that of version.conf"; exit 1; }
          env: *env
          volumeMounts: *mounts
          resources:
            requests: {cpu: 5m, memory: 16Mi}
