# Runs three nodes as containers on one private network. From the root of the repository:
#
#     docker compose -f deploy/compose.yaml up --build
#     curl -T /etc/hosts http://127.0.0.1:7710/v1/kv/etc/hosts
#     curl http://127.0.0.1:7730/v1/kv/etc/hosts
#     redis-cli -p 7722 get etc/hosts
#     docker compose -f deploy/compose.yaml down        # add --volumes to delete the data, too
#
# This file works with the Compose plugin and with docker-compose 1.29. It therefore has no `version:`, which the plugin
# warns about, and no `name:`, which docker-compose refuses.
# N1_PORT, N2_PORT and N3_PORT choose other HTTP ports on this machine, and N1_REDIS_PORT and so on other Redis ports.
#
# To measure the cost of repair on these three nodes, from a temporary fourth container:
#
#     MANGROVE_ALLOW_DRILLS=on docker compose -f deploy/compose.yaml up -d --build
#     MANGROVE_ALLOW_DRILLS=on docker compose -f deploy/compose.yaml run --rm bench
#
# The benchmark writes keys under bench/, which it does not delete, and isolates n3 several times. Nodes allow that only
# with this variable, which `up` also applies to running nodes. To run another benchmark, append its arguments:
# `repair --cluster http://n1:7710,http://n2:7710,http://n3:7710 --keys 1000000 ...`.
#
# With any number of followers (docs/operate/followers.md), each on a free port of this machine:
#
#     docker compose -f deploy/compose.yaml --profile followers up --build --scale follower=20
#     docker compose -f deploy/compose.yaml exec n1 mangrove followers
#     docker compose -f deploy/compose.yaml port --index=1 follower 7710
#     docker compose -f deploy/compose.yaml --profile followers down
#
# With nginx servers whose configuration is a bundle (docs/build/bundles.md), once the nodes are running:
#
#     docker compose -f deploy/compose.yaml --profile bundles up -d --scale nginx=5
#     docker compose -f deploy/compose.yaml run --rm bundle publish web /conf        # /conf is deploy/bundles/nginx
#     docker compose -f deploy/compose.yaml run --rm bundle status web
#     curl "http://$(docker compose -f deploy/compose.yaml port --index=1 nginx 8080)"
#     docker compose -f deploy/compose.yaml --profile bundles down
#
# With Prometheus and its alerts on http://127.0.0.1:9090, and Grafana on http://127.0.0.1:3000/d/mangrove:
#
#     docker compose -f deploy/compose.yaml --profile observe up --build
#
# PROMETHEUS_PORT and GRAFANA_PORT choose other ports.

x-node: &node
  # All three nodes use one image. Each declares the build, so that you can start any of them alone. The second and
  # third builds come from the cache.
  image: mangrove:local
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  networks:
    - cluster
  depends_on:
    secret:
      condition: service_completed_successfully
  # A node that has left its cluster exits with code 0 and should stay stopped. After a reboot, run `up` again.
  restart: on-failure
  # On SIGTERM, a node flushes and notifies its peers. SIGKILL follows only after this long, because a flush can be slow under load.
  stop_grace_period: 90s
  # The health check reads the settings below, so it also works with another port and with HTTPS.
  healthcheck:
    test: ["CMD", "mangrove", "health"]
    interval: 3s
    timeout: 3s
    retries: 5
    start_period: 10s
  read_only: true
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true

# The same settings exist as flags (`mangrove serve --help`) and in TOML. The image sets MANGROVE_DATA_DIR=/data,
# MANGROVE_HTTP=0.0.0.0:7710 and MANGROVE_GOSSIP=0.0.0.0:7711.
x-settings: &settings
  # The service names of all three nodes. A node ignores its own.
  MANGROVE_JOIN: n1:7711,n2:7711,n3:7711
  # The nodes found the cluster once all three are running and no volume has data. A node that has lost its volume rejoins.
  MANGROVE_FOUND: together
  # Only nodes that have the secret can join, and their traffic is encrypted. The service `secret` generates it.
  MANGROVE_SECRET_FILE: /secret/secret
  # Serves the Redis protocol: see docs/build/redis.md.
  MANGROVE_REDIS: 0.0.0.0:7712
  # This setting confirms that clients are unauthenticated and unencrypted. That is safe here, because the ports below are
  # published only on 127.0.0.1. To serve other machines, replace it with MANGROVE_REQUIRE_TOKEN, MANGROVE_HTTP_CERT and
  # MANGROVE_HTTP_KEY: see docs/operate/credentials.md. In both cases, a node answers only to IP addresses and to the names
  # that it knows, so add any other name to its MANGROVE_HTTP_NAMES. With a certificate, keep its own name first.
  MANGROVE_INSECURE: "true"
  # Allows clients to isolate a node temporarily (mangrove drill, mangrove bench repair --cluster).
  MANGROVE_ALLOW_DRILLS: ${MANGROVE_ALLOW_DRILLS:-off}
  # The number of followers that each node feeds directly. Further followers are redirected to those.
  MANGROVE_FOLLOWERS_MAX: ${MANGROVE_FOLLOWERS_MAX:-16}

services:
  # Generates the cluster secret at the first start, in a volume that the nodes mount read-only, and then exits.
  secret:
    image: mangrove:local
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    # The image's user owns /data, and therefore also a new volume that is mounted there.
    entrypoint: ["/bin/sh", "-c", "test -s /data/secret || exec mangrove secret new /data/secret"]
    volumes:
      - secret:/data
    network_mode: none
    read_only: true
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true

  n1:
    <<: *node
    hostname: n1
    environment:
      <<: *settings
      MANGROVE_NAME: n1
      MANGROVE_ADVERTISE: n1:7711
      MANGROVE_HTTP_NAMES: n1
    ports:
      - "127.0.0.1:${N1_PORT:-7710}:7710"
      - "127.0.0.1:${N1_REDIS_PORT:-7712}:7712"
    volumes:
      - n1:/data
      - secret:/secret:ro

  n2:
    <<: *node
    hostname: n2
    environment:
      <<: *settings
      MANGROVE_NAME: n2
      MANGROVE_ADVERTISE: n2:7711
      MANGROVE_HTTP_NAMES: n2
    ports:
      - "127.0.0.1:${N2_PORT:-7720}:7710"
      - "127.0.0.1:${N2_REDIS_PORT:-7722}:7712"
    volumes:
      - n2:/data
      - secret:/secret:ro

  n3:
    <<: *node
    hostname: n3
    environment:
      <<: *settings
      MANGROVE_NAME: n3
      MANGROVE_ADVERTISE: n3:7711
      MANGROVE_HTTP_NAMES: n3
    ports:
      - "127.0.0.1:${N3_PORT:-7730}:7710"
      - "127.0.0.1:${N3_REDIS_PORT:-7732}:7712"
    volumes:
      - n3:/data
      - secret:/secret:ro

  # Runs only with the profile `followers`. Each container is named after its ID, and stores its replica in the image's
  # anonymous volume. A follower does not get the cluster secret.
  follower:
    <<: *node
    profiles:
      - followers
    depends_on:
      - n1
      - n2
      - n3
    # Every follower is also a relay, so the number of slots grows with the fleet. The shell supplies the container's host name.
    entrypoint: ["/usr/bin/tini", "--", "/bin/sh", "-c", "exec mangrove serve --relay http://$$HOSTNAME:7710"]
    environment:
      MANGROVE_FOLLOW: http://n1:7710,http://n2:7710,http://n3:7710
      MANGROVE_HTTP_NAMES: follower
      # As on the members, HTTP is unauthenticated, and published only on 127.0.0.1.
      MANGROVE_INSECURE: "true"
    ports:
      - "127.0.0.1::7710"

  # Runs only with the profile `bundles`. Each container has an agent, which starts nginx once a revision exists.
  nginx:
    image: mangrove-nginx:local
    build: bundles
    profiles:
      - bundles
    restart: on-failure
    ports:
      - "127.0.0.1::8080"
    tmpfs:
      - /tmp:mode=1777
    networks:
      - cluster
    environment:
      MANGROVE_ENDPOINTS: http://n1:7710,http://n2:7710,http://n3:7710
    read_only: true
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true

  # Runs `mangrove bundle` on the nodes' network, if you select this service.
  bundle:
    image: mangrove:local
    profiles:
      - bundle-command
    entrypoint: ["/usr/bin/tini", "--", "mangrove", "bundle"]
    volumes:
      - ./bundles/nginx:/conf:ro
    networks:
      - cluster
    environment:
      MANGROVE_ENDPOINTS: http://n1:7710,http://n2:7710,http://n3:7710
    read_only: true
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true

  # Runs only if you select this service or its profile.
  bench:
    image: mangrove:local
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    profiles:
      - bench
    networks:
      - cluster
    depends_on:
      - n1
      - n2
      - n3
    entrypoint: ["/usr/bin/tini", "--", "mangrove", "bench"]
    command:
      - repair
      - --cluster
      - http://n1:7710,http://n2:7710,http://n3:7710
      - --keys
      - "100000"
      - --differ
      - 0,1,100,1000,10000
      - --repeat
      - "1"
    read_only: true
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true

  # Alerts and a dashboard. These two services run only with the profile `observe`.
  prometheus:
    image: prom/prometheus:v3.5.0
    profiles:
      - observe
    networks:
      - cluster
    command:
      - --config.file=/etc/prometheus/prometheus.yaml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    ports:
      - "127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true

  grafana:
    image: grafana/grafana:12.1.0
    profiles:
      - observe
    networks:
      - cluster
    depends_on:
      - prometheus
    environment:
      # Anyone who can reach the port has read-only access. There is no login, so there is no password to set.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports:
      - "127.0.0.1:${GRAFANA_PORT:-3000}:3000"
    volumes:
      - ./grafana/datasource.yaml:/etc/grafana/provisioning/datasources/mangrove.yaml:ro
      - ./grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/mangrove.yaml:ro
      - ./grafana/mangrove.json:/etc/mangrove/dashboards/mangrove.json:ro
      - grafana:/var/lib/grafana
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true

networks:
  cluster: {}

volumes:
  secret: {}
  n1: {}
  n2: {}
  n3: {}
  prometheus: {}
  grafana: {}
