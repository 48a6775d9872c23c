# docs/operate/kubernetes.md in the Mangrove repository explains how to use this chart.

# The number of members. Choose an odd number, usually 3 or 5. If `helm upgrade` lowers it, the extra members hand over
# their data and leave.
replicaCount: 3

image:
  # The default is the image that `docker build -f deploy/Dockerfile -t mangrove:local .` builds.
  repository: mangrove
  # An empty tag selects the chart's appVersion. Quote a tag such as "1.0", which YAML would read as the number 1.
  tag: local
  # A digest, as in sha256:HEX, takes the place of the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local
# Further host names that clients use, such as that of an Ingress. Without auth.enabled, or if this list is not empty,
# the nodes answer only to these, to the names of the Services and to IP addresses. "*" accepts any name.
httpNames: []
# Set this if the pods' primary addresses are IPv6 addresses.
ipv6: false

# The members' settings, by their keys in docs/reference/configuration.md.
settings:
  # At most 15s. The drain must outlast two readiness probes, so that a leaving member is out of the Service in time.
  drain_time: 10s
  followers_max: 16
  # A rollout waits at most this long for a restarted member to fetch the writes that it missed.
  # catch_up_wait: 5m
  # evict_after: 1h
  # engine: fjall
  # zone: eu-west

# Take the zone of each member and follower from the label topology.kubernetes.io/zone, which Kubernetes 1.35 and later
# copy from a node to its pods. A pod without the label does not start.
zoneFromNode: false

# The secret that authenticates the members and encrypts their traffic.
clusterSecret:
  # A Secret with the output of `mangrove secret new`. If this is empty, the chart generates a Secret and keeps it.
  # Set it if you use Argo CD or `helm template`, which cannot keep a generated secret.
  existingSecret: ""
  existingSecretKey: secret

auth:
  # Require access tokens from clients.
  enabled: false

tls:
  # Serve HTTPS instead of HTTP.
  enabled: false
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it.
  existingSecret: ""

# The Service for clients.
service:
  type: ClusterIP
  port: 7710
  annotations: {}
  # The appProtocol of every Service's HTTP port. With `tcp`, a service mesh passes connections on without parsing them.
  appProtocol: ""
  # With ClientIP, this Service and NAME-follower send all connections of a client to one pod while that pod is ready.
  sessionAffinity: ""

redis:
  # Serve the Redis protocol on the members and the followers. settings.redis_db0_prefix then defaults to redis/0/.
  enabled: false
  # The port of the pods and of all Services.
  port: 7712

# Each member's volume. Kubernetes does not let an upgrade change these values.
persistence:
  size: 10Gi
  # An empty name selects the default storage class.
  storageClass: ""

# A member sizes its cache from the memory limit. There is no CPU limit, because throttling delays heartbeats.
resources:
  requests:
    cpu: 100m
    memory: 512Mi
  limits:
    memory: 1Gi

# How long a member must be ready before it counts as available. Some versions of Kubernetes do not wait for this
# between the restarts of a rollout, because the StatefulSet starts its pods in parallel.
minReadySeconds: 5
terminationGracePeriodSeconds: 90

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# The chart adds the labelSelector to constraints that have none.
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
affinity: {}
# These two values also apply to the chart's Jobs and to its test.
nodeSelector: {}
tolerations: []
priorityClassName: ""
# Further environment variables of the members, in the syntax of a container's `env`.
extraEnv: []

# The following values apply to all pods. No pod uses the Kubernetes API.
serviceAccountName: ""
podLabels: {}
podAnnotations: {}
# Omit runAsUser, runAsGroup and fsGroup, so that OpenShift assigns them from the namespace's range.
openshift: false
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 7710
  runAsGroup: 7710
  fsGroup: 7710
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop:
      - ALL

networkPolicy:
  # Allow gossip only between the members, and HTTP and Redis only from this release's pods and from `httpFrom`.
  enabled: true
  # NetworkPolicy peers. The default is all pods of the namespace. An empty list allows all sources.
  httpFrom:
    - podSelector: {}

followers:
  # Followers behind the Service NAME-follower.
  deployment:
    enabled: false
    replicaCount: 2
    topologySpreadConstraints:
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
    affinity: {}
    nodeSelector: {}
    tolerations: []
  # One follower on each node, behind the Service NAME-local, which routes a client to the follower on its own node.
  daemonSet:
    enabled: false
    affinity: {}
    nodeSelector: {}
    tolerations: []
  # A Secret whose key `token` holds the output of `mangrove token new NAME --relay`. Required with auth.enabled.
  existingTokenSecret: ""
  # A Secret like tls.existingSecret, so that the followers do not hold the members' private key.
  existingTlsSecret: ""
  # Let the followers feed each other, so that their number is not limited by the members' slots.
  relay: true
  # The followers' settings. They inherit `value_bytes_max`, `zone` and `redis_*` from the members.
  settings:
    drain_time: 10s
    # memory: true
    # follow_prefix: flags/,sites/oslo/
  resources:
    requests:
      cpu: 10m
      memory: 64Mi
    limits:
      memory: 512Mi
  priorityClassName: ""
  extraEnv: []

# These resources need the Prometheus Operator.
metrics:
  serviceMonitor:
    enabled: false
    interval: 15s
    # Scrape the followers too. Without this, the members still report totals for them.
    followers: true
    labels: {}
    # A Secret whose key `token` holds the output of `mangrove token new NAME`. Required with auth.enabled.
    existingTokenSecret: ""
  # Mangrove's alerts, installed along with the ServiceMonitor. They cover all releases that a Prometheus scrapes.
  prometheusRule:
    enabled: true
    # The default is the labels of the ServiceMonitor.
    labels: {}

# A CronJob that writes exports.
exports:
  enabled: false
  # A PersistentVolumeClaim for the exports. You create it, so that it outlives the release.
  existingClaim: ""
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  # The number of complete exports to keep. At most as many incomplete ones are kept beside them.
  keep: 14
  suspend: false

# The resources of the export Job, the scale-down Job and the test.
jobResources:
  requests:
    cpu: 10m
    memory: 32Mi
  limits:
    memory: 256Mi
