# An image with nginx and an agent, for the Compose profile `bundles` and for sidecar.yaml. Build mangrove:local first.
FROM mangrove:local
USER root
RUN apt-get update -qq \
 && apt-get install -y -qq --no-install-recommends curl nginx \
 && apt-get clean && rm -rf /var/lib/apt/lists/*
COPY run-nginx /usr/local/bin/
USER mangrove
EXPOSE 8080
ENTRYPOINT ["/usr/bin/tini", "--", "run-nginx", "/data/web"]
