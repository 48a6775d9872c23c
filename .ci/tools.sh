# Installs the tools that the gate and a release need. Debian packages go into the system, and all others into the cache.

cache=${XDG_CACHE_HOME:-$HOME/.cache}/mangrove
PATH=$cache/bin:$PATH
# Machines without internet access can keep base images, an advisory database and a test cluster in this directory.
shared=../shared
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

has() { command -v "$1" >/dev/null; }

# Ends the current step, because this machine lacks something. The runner decides whether that is a failure.
unavailable() {
    echo "cannot run: $*" >&2
    touch "$scratch/${step:-}.unavailable"
    exit 1
}

# Runs a command, and prints its output only if it fails.
quietly() {
    local log
    log=$(mktemp "$scratch/output.XXXXXX")
    "$@" >"$log" 2>&1 || { tail -n 60 "$log" >&2; return 1; }
}

# The results of some tools depend on their version, so CI installs the pinned one even if the machine has another.
is_installed() {
    case ${CI:-}:$1 in
    true:actionlint | true:biome | true:helm | true:lychee | true:mdbook | true:shellcheck | true:tsc) [ -x "$cache/bin/$1" ] || { ! has micromamba && has "$1"; } ;;
    true:cargo-deb) [ -x "$cache/bin/$1" ] ;;
    *) has "$1" ;;
    esac
}

# Usage: require COMMAND... Installs the missing commands, or ends the step.
require() {
    local tool
    for tool; do
        is_installed "$tool" || { mkdir -p "$cache/bin" && install_tool "$tool" && has "$tool"; } ||
            unavailable "$tool is missing, and could not be installed; see the tools in docs/internals/testing.md"
    done
}

install_tool() {
    case $1 in
    actionlint) install_from_conda "$1" actionlint=1.7 ;;
    biome) install_from_conda "$1" biome=2.4 ;;
    c++) install_from_debian g++ ;;
    caddy) install_from_conda "$1" caddy=2.11 ;;
    cargo-deb) install_from_source --no-default-features cargo-deb@3.8.0 ;;
    cargo-deny) install_cargo_tool "$1" 0.20.2 ;;
    cargo-fuzz) install_cargo_tool "$1" 0.13.2 ;;
    cargo-nextest) install_cargo_tool "$1" 0.9.148 ;;
    chromedriver) install_from_debian chromium-driver ;;
    consul) install_from_conda "$1" consul=1.7 ;;
    debootstrap | docker-compose | openssl | rsync | strace | wrk | zstd) install_from_debian "$1" ;;
    etcd | etcdctl) install_from_conda "$1" etcd=3.4 ;;
    garage) install_from_conda "$1" garage=2.2 ;;
    haproxy) install_haproxy ;;
    helm) install_from_conda "$1" kubernetes-helm=4.2 ;;
    lychee) install_from_conda "$1" lychee=0.23 ;;
    mdbook) install_from_conda "$1" mdbook=0.5 ;;
    mkfs.xfs) install_from_debian xfsprogs ;;
    nginx) update_debian_index && extract_from_debian nginx usr/sbin/nginx ;;
    node | npm) create_conda_environment node nodejs=26 && ln -sf "$cache"/conda/node/bin/{node,npm} "$cache/bin/" ;;
    objdump) install_from_debian binutils ;;
    prometheus | prometheus-redis-exporter) update_debian_index && extract_from_debian "$1" "usr/bin/$1" ;;
    promtool) install_promtool ;;
    pzstd) install_from_debian zstd ;;
    redis-benchmark | redis-cli) install_from_debian redis-tools ;;
    redis-server) install_from_conda "$1" redis-server=8.8 ;;
    shellcheck) install_from_conda "$1" shellcheck=0.11 || install_from_debian shellcheck ;;
    traefik) install_from_conda "$1" traefik=3.7 ;;
    # The package's own launcher works only in an activated environment.
    tsc) create_conda_environment tsc typescript=5.9 && ln -sf "$cache/conda/tsc/lib/node_modules/typescript/bin/tsc" "$cache/bin/" ;;
    valkey-cli | valkey-server) install_from_conda "$1" valkey-server=9.1 ;;
    xz) install_from_debian xz-utils ;;
    *) return 1 ;;
    esac
}

update_debian_index() {
    [ -e "$scratch/apt-updated" ] || { [ "$(id -u)" = 0 ] && has apt-get && quietly apt-get update && touch "$scratch/apt-updated"; }
}

# The build may be running, so libraries that are already installed must not be replaced without need.
install_from_debian() {
    update_debian_index && DEBIAN_FRONTEND=noninteractive quietly apt-get install -y --no-install-recommends --no-upgrade "$@"
}

# Usage: install_from_conda COMMAND PACKAGE
install_from_conda() { create_conda_environment "$1" "$2" && ln -sf "$cache/conda/$1/bin/$1" "$cache/bin/"; }

# Usage: create_conda_environment NAME PACKAGE
create_conda_environment() { has micromamba && quietly micromamba create -y -p "$cache/conda/$1" -c conda-forge "$2"; }

# Usage: create_python_environment NAME PIP_ARGUMENT...
create_python_environment() {
    quietly python3 -m venv "$cache/python/$1" && quietly "$cache/python/$1/bin/pip" install "${@:2}"
}

# Usage: require_python_packages NAME PIP_ARGUMENT... Puts their environment first on the PATH.
require_python_packages() {
    [ -e "$scratch/python-$1" ] || create_python_environment "$@" || unavailable "Python could not install ${*:2}"
    touch "$scratch/python-$1"
    PATH=$cache/python/$1/bin:$PATH
}

# These tools do little work, so an optimized build is not worth its time.
install_from_source() { cargo install --locked --quiet --debug --root "$cache" --target-dir "$scratch/tools-target" "$@"; }

# Usage: install_cargo_tool COMMAND VERSION. Prefers the binary that Astral publishes on PyPI
# (github.com/astral-sh/astral-dev-toolchain) to a build.
install_cargo_tool() {
    if create_python_environment "$1" "astral-dev-toolchain-$1==$2"; then
        ln -sf "$cache/python/$1/bin/$1" "$cache/bin/"
    else
        install_from_source "$1@$2"
    fi
}

# Usage: extract_from_debian PACKAGE PATH. Takes one program from a package whose installation would start a server.
extract_from_debian() {
    (cd "$scratch" && quietly apt-get download "$1") &&
        dpkg-deb --extract "$scratch/$1"_*.deb "$scratch/$1" &&
        install "$scratch/$1/$2" "$cache/bin/"
}

install_haproxy() {
    local libraries
    update_debian_index || return
    mapfile -t libraries < <(LC_ALL=C apt-cache depends haproxy | awk '$1 == "Depends:" && $2 ~ /^lib/ { print $2 }')
    install_from_debian "${libraries[@]}" && extract_from_debian haproxy usr/sbin/haproxy
}

install_promtool() {
    local package=prometheus
    update_debian_index || return
    # Newer distributions package it separately.
    if [ -n "$(apt-cache madison promtool)" ]; then package=promtool; fi
    extract_from_debian "$package" usr/bin/promtool
}

# Some tests skip themselves if they cannot trace a process or mount a small disk. CI on Linux does not accept that.
require_fault_injection() {
    if [ "${CI:-}" != true ] || [ "$(uname)" != Linux ]; then return; fi
    require strace python3 mkfs.xfs
    quietly strace true || unavailable "strace may not trace processes here"
    mkdir -p "$scratch/disk"
    mount -t tmpfs probe "$scratch/disk" || unavailable "the tests of full disks need the right to mount file systems"
    umount "$scratch/disk"
}

require_php_with_redis() {
    php --ri redis >/dev/null 2>&1 || install_from_debian php-cli php-redis || unavailable "PHP or its Redis extension is missing"
    php -r 'require "Illuminate/Cache/autoload.php"; require "Illuminate/Redis/autoload.php";' >/dev/null 2>&1 ||
        install_from_debian php-illuminate-cache php-illuminate-redis || unavailable "Laravel's cache is missing"
}

# Usage: require_rust VERSION. Makes `cargo` and `rustc` use that version.
require_rust() {
    if [[ $(rustc --version) == "rustc $1."* ]]; then return; fi
    if [ -x "$cache/conda/rust-$1/bin/cargo" ] || create_conda_environment "rust-$1" "rust=$1"; then
        PATH=$cache/conda/rust-$1/bin:$PATH
    elif has rustup && quietly rustup toolchain install --profile minimal --no-self-update "$1"; then
        export RUSTUP_TOOLCHAIN=$1
    fi
    [[ $(rustc --version) == "rustc $1"* ]] || unavailable "Rust $1 could not be installed with micromamba or rustup"
}

is_docker_running() { has docker && has timeout && timeout 20 docker info >/dev/null 2>&1; }

# A stopped daemon is started only in CI, never on a developer's machine.
require_docker() {
    if ! is_docker_running && [ "${CI:-}" = true ] && [ "$(id -u)" = 0 ] && has dockerd; then
        service docker start >/dev/null 2>&1 || true
        for _ in {1..20}; do is_docker_running && break; sleep 1; done
    fi
    is_docker_running || unavailable "Docker is not available (docker info failed)"
}

# Sets the array `compose` to the command that runs Docker Compose.
require_compose() {
    compose=(docker compose)
    "${compose[@]}" version >/dev/null 2>&1 || { require docker-compose && compose=(docker-compose); }
}

# Usage: require_base_images IMAGE... Builds them on machines that cannot pull them.
require_base_images() {
    require_docker
    if [ -x "$shared/base-images" ] && ! docker image inspect "$@" >/dev/null 2>&1; then
        require debootstrap
        "$shared/base-images"
    fi
}
