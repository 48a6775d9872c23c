# Builds a small image with the `mangrove` binary. Run this from the root of the repository:
#
#     docker build -f deploy/Dockerfile -t mangrove:local .
#
# No BuildKit feature is used, so that the classic builder (and docker-compose 1.29 with it) can build it.
# Behind a proxy, use Docker's predefined build arguments (HTTP_PROXY, HTTPS_PROXY, NO_PROXY).

# --- 1. The skeleton: the manifests, the lock file, and an empty stub for every source file that cargo requires.
# This stage reruns whenever a source file changes, but its output stays the same, and the next stage's COPY
# is cached by content. The dependencies are therefore compiled only once.
FROM rust:1-slim-bookworm AS skeleton
WORKDIR /build
COPY . .
RUN find . -type f -name '*.rs' \
        ! -path '*/src/lib.rs' ! -path '*/src/main.rs' ! -path './benches/benches/*' -delete \
 && find . -type f ! -name '*.rs' ! -name Cargo.toml ! -name Cargo.lock -delete \
 && for file in $(find . -type f -name '*.rs'); do echo '//! Skeleton.' >"$file"; done \
 && for file in crates/*/src/main.rs; do echo 'fn main() {}' >>"$file"; done \
 && find . -type d -empty -delete

# --- 2. The build: first the dependencies, against the skeleton, and then the binary.
FROM rust:1-slim-bookworm AS build
# The image's tag moves, so this installs the compiler of the gate if the image has another one.
ARG RUST_VERSION=1.100
RUN rustc --version | grep -q "^rustc $RUST_VERSION[. ]" \
 || { rustup toolchain install "$RUST_VERSION" --profile minimal --no-self-update && rustup default "$RUST_VERSION"; }
WORKDIR /build
COPY --from=skeleton /build .
RUN cargo build --release --locked -p mangrove
COPY . .
# Cargo compares modification times, and the real sources are older than the skeleton's artifacts, so touch them.
# /out/data is created here because a new volume inherits the owner of the directory that it is mounted over.
RUN find crates benches -type f -name '*.rs' -exec touch {} + \
 && cargo build --release --locked -p mangrove \
 && mkdir -p /out/data \
 && cp target/release/mangrove /out/mangrove

# --- 3. The runtime image.
FROM debian:bookworm-slim
# ca-certificates is needed for HTTPS clients and collectors. tini runs as PID 1: it forwards signals and reaps orphans,
# such as an interrupted health check. It is in the image, rather than `init: true` in compose.yaml, because not every
# container engine ships docker-init, and because `docker run` and Kubernetes then behave the same.
RUN apt-get update -qq \
 && apt-get install -y -qq --no-install-recommends ca-certificates tini \
 && apt-get clean && rm -rf /var/lib/apt/lists/* \
 && groupadd --system --gid 7710 mangrove \
 && useradd --system --uid 7710 --gid mangrove --home-dir /data --no-create-home --shell /usr/sbin/nologin mangrove
COPY --from=build /out/mangrove /usr/local/bin/mangrove
COPY --from=build --chown=7710:7710 /out/data /data
ENV MANGROVE_DATA_DIR=/data \
    MANGROVE_HTTP=0.0.0.0:7710 \
    MANGROVE_GOSSIP=0.0.0.0:7711
USER mangrove
WORKDIR /data
VOLUME /data
EXPOSE 7710/tcp 7711/tcp 7711/udp
# On SIGTERM (the default stop signal), the node stops accepting requests, flushes, notifies its peers and exits with code 0.
ENTRYPOINT ["/usr/bin/tini", "--", "mangrove"]
CMD ["serve"]
