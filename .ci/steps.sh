# Defines the gate's steps, which docs/internals/testing.md describes. Each step installs and builds what it needs, so it can run alone.
# The runner calls `tools_NAME` if it exists, and then `step_NAME`. For a step `NAME:PART`, the argument is the part.

source .ci/tests.sh

# Each tier also includes the steps of the tiers above it.
quick_steps=(fmt scripts figures build tiers test slow clippy)
default_steps=(deny advisories site package clients recipes large redis migration nginx metrics chart containers)
release_steps=(doc api browser heavy seeds fuzz optimized upgrade production chaos recovery cuts regions applications:{faults,crowd} fjall
    long:{sim,month,storage,power,system} memory:{sled,fjall} msrv kubernetes source:{compose,release})
other_steps=(image search benchmarks)
# These steps need only CPU time, so they run at the lowest priority while tests wait.
background_steps=(clippy doc)

# The steps `upgrade` and `kubernetes` upgrade a cluster from this commit.
previous_release=18c883f

export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}" INSTA_UPDATE=no

# Usage: test_patterns STEP. Prints regular expressions for the ignored tests of a step.
test_patterns() {
    case $1 in
    slow | large | heavy) marked "$1" ;;
    search) marked slow && marked large && marked heavy ;;
    clients) system repo::docs::{caches,clients}_page_ ;;
    api) system api::openapi:: ;;
    redis) system redis::{programs,tools,differential}:: ;;
    migration) system repo::docs::migration:: ;;
    nginx) system bundles::nginx:: operations::proxies:: ;;
    metrics) system operations::metrics:: ;;
    chart | kubernetes) system "deploy::$1::" ;;
    chaos) system cluster::chaos:: ;;
    browser) system operations::dashboard:: ;;
    containers) system 'deploy::containers::[^:]+$' ;;
    memory:*) system "deploy::containers::memory::${1#*:}_" ;;
    upgrade) system frozen::mixed:: ;;
    recovery) system 'cluster::recovery_table::.*(every_fault|each_disk_fault|reset_ends_)' disk::last_copy::campaign::hundred_ ;;
    long:sim) printf '%s\n' ::collects_tombstones_with_more_ _no_violations_in_many_seeds ;;
    long:month) echo ::month_long_outage_ ;;
    long:storage) printf '%s\n' ::survives_300_kills_ ::open_survives_every_amount_ ;;
    long:power) echo ::power_cuts_over_busy_hour_ ;;
    long:system) system cli::bench::deletes_scenario_ disk::file_damage::any_ operations::history::later_deletes_ cluster::restored::restored_keys_ ;;
    esac
}

# Usage: run_tests [--OPTION...] [FILTER...]. Runs `cargo test`, and also fails if a filter selects no test.
run_tests() {
    local argument
    cargo test --workspace --locked --no-fail-fast "$@" | tee "$scratch/tests.log"
    for argument; do
        [[ $argument == --* ]] || grep -q "test [^ ]*$argument" "$scratch/tests.log" ||
            { echo "no test matches $argument" >&2; return 1; }
    done
}

step_fmt() { cargo fmt --all --check; }

require_python_lints() { require_python_packages lints ruff==0.17.9 mypy==2.5.0; }

step_scripts() {
    require shellcheck
    shellcheck --external-sources --check-sourced .ci/{run,measure-test,release,check-release,site} deploy/debian/build deploy/bundles/run-nginx \
        tests/cluster/regions/wan deploy/debian/post{inst,rm} deploy/systemd/{back-up,copy-settings,install,run-agent}
    require actionlint
    actionlint
    require_python_lints
    ruff check --no-cache .ci/pictures tests/{cluster/regions,deploy/production}
    ruff format --no-cache --check .ci/pictures tests/{cluster/regions,deploy/production}
    mypy --strict --cache-dir=/dev/null .ci/pictures
    mypy --strict --cache-dir=/dev/null tests/cluster/regions
    mypy --strict --cache-dir=/dev/null tests/deploy/production
}

tools_figures() { require_python_lints; }
step_figures() {
    ruff check --no-cache benches/publish
    ruff format --no-cache --check benches/publish
    mypy --strict --cache-dir=/dev/null --exclude /test_ benches/publish
    python3 -B -m unittest discover --start-directory benches/publish
}

step_build() { build_tests; }

step_clippy() {
    # `cargo test` starts at the same time. It needs the build lock only briefly, so it must get it first.
    sleep 5
    cargo clippy --workspace --all-targets --locked --keep-going -- -D warnings
}

tools_test() { require_fault_injection; }
# Without this variable, one test would call Cargo, and wait for the build lock of the lints.
step_test() { EXAMPLES_ARE_BUILT=yes cargo test --workspace --locked --no-fail-fast; }

tools_large() {
    [ "$(uname)" = Linux ] || unavailable "several large tests need Linux"
    require_fault_injection
}
step_large() { add_to_pool; }

tools_slow() { tools_large; }
step_slow() {
    export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(threads_for_cores 4)}
    run_own_tests --profile pool
}

tools_heavy() { tools_large; }
step_heavy() { run_own_tests; }

tools_clients() {
    [ "$(uname)" = Linux ] || unavailable "the tests of the clients need Linux"
    require node npm biome tsc openssl curl nginx
    require_python_packages clients -r clients/tests/requirements.txt
}
step_clients() {
    local app=$scratch/app
    ruff check --no-cache clients
    ruff format --no-cache --check clients
    mypy --strict --cache-dir=/dev/null clients/python/mangrove clients/tests
    (cd clients && biome ci --colors=off --error-on-warnings)
    tsc --project clients/javascript
    cp -r clients/tests "$app"
    install_clients "$app"
    build_program debug
    (
        export MANUAL=$PWD/docs
        cd "$app"
        tsc --strict --skipDefaultLibCheck --target es2022 --module node16 usage.mts usage.cts released/program.mts
        PATH=${program%/*}:$PATH pytest --quiet --numprocesses 4 --dist worksteal --timeout 120 --basetemp "$scratch/pytest"
    )
    # The manual's examples run in a temporary directory, and Node.js finds the package in its parent.
    TMPDIR=$app run_own_tests
}

require_application_tools() {
    require node npm openssl
    require_python_packages applications -r clients/tests/requirements.txt -r tests/deploy/applications/requirements.txt
    export PYTHONDONTWRITEBYTECODE=1
}

tools_recipes() {
    tests/cluster/regions/wan sandbox ip link show lo >/dev/null || unavailable "the recipes need Linux, root, network namespaces and ip"
    require biome curl prometheus promtool redis-cli traefik
    require_application_tools
}
step_recipes() {
    ruff check --no-cache tests/deploy/applications
    ruff format --no-cache --check tests/deploy/applications
    MYPYPATH=clients/python mypy --strict --cache-dir=/dev/null tests/deploy/applications
    biome ci --colors=off --error-on-warnings --config-path=clients tests/deploy/applications
    install_clients "$scratch/recipes"
    build_program debug
    tests/cluster/regions/wan sandbox python3 tests/deploy/applications/recipes.py "$program"
}

tools_api() { require_python_packages schemathesis schemathesis==4.32.5; }
step_api() { SCHEMATHESIS=$(command -v schemathesis) run_own_tests; }

tools_redis() {
    require redis-cli valkey-server valkey-cli haproxy prometheus-redis-exporter
    require_php_with_redis
    require_python_packages redis -r tests/redis/programs/requirements.txt
}
step_redis() { add_to_pool "PATH=$PATH"; }

tools_migration() { require consul etcd etcdctl redis-cli redis-server pzstd; }
step_migration() { add_to_pool; }

tools_nginx() { require caddy curl nginx; }
step_nginx() { add_to_pool; }

tools_metrics() { require prometheus promtool; }
step_metrics() { add_to_pool; }

tools_chart() { require helm; }
step_chart() {
    helm lint --strict deploy/helm/mangrove
    add_to_pool
}

tools_browser() { require chromedriver; }
step_browser() { run_own_tests; }

step_doc() { RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --document-private-items --locked --keep-going; }

tools_site() { require mdbook lychee; }
step_site() { .ci/site "$scratch"; }

tools_deny() { require cargo-deny; }
step_deny() { cargo deny --locked check bans licenses sources; }

tools_advisories() { require cargo-deny timeout; }
step_advisories() {
    if timeout 60 cargo deny fetch db >/dev/null 2>&1; then
        cargo deny --locked check advisories
        return
    fi
    if [ ! -d "$shared/advisory-db" ]; then
        echo "the advisory database cannot be fetched: using the cached copy"
        cargo deny --locked --offline check advisories
        return
    fi
    echo "the advisory database cannot be fetched: using $shared/advisory-db"
    # cargo-deny reads the database only from a Git repository with the upstream URL, so Git redirects that URL to a
    # local copy.
    local db=$scratch/advisory-db
    cp -r --no-preserve=mode "$shared/advisory-db" "$db"
    git init --quiet --initial-branch=main "$db"
    git -C "$db" add --all --force
    git -C "$db" -c user.name=gate -c user.email=gate@localhost commit --quiet --allow-empty --message='Local copy'
    # A temporary db-path leaves the cached database untouched.
    sed "s|^\[advisories\]|&\ndb-path = \"$scratch/advisories\"|" deny.toml >"$scratch/deny.toml"
    GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0="url.file://$db.insteadOf" \
        GIT_CONFIG_VALUE_0=https://github.com/RustSec/advisory-db cargo deny --locked --config "$scratch/deny.toml" check advisories
}

step_image() { build_image release; }

tools_package() {
    require helm objdump
    require_base_images debian:bookworm-slim
}
# cargo-deb would have to be compiled, so the Debian package is left to `optimized`.
step_package() { WITHOUT_DEB=yes try_release debug; }

tools_optimized() {
    tools_package
    require dpkg-deb cargo-deb
}
step_optimized() { try_release release; }

# Usage: try_release debug|release
try_release() {
    build_image "$1"
    PREBUILT_IMAGE=mangrove:local .ci/release
    # This image must not be mistaken for that of a real release.
    quietly docker rmi "mangrove:$(workspace_property version)"
}

step_source() {
    require_base_images debian:bookworm-slim rust:1-slim-bookworm
    if [ "$1" = compose ]; then
        require_compose
        quietly "${compose[@]}" -f deploy/compose.yaml build n1
    else
        tools_optimized
        .ci/release
    fi
}

# The simulator includes the commit in its failure reports. Cargo must not see that variable, because it would rebuild.
simulate() { MANGROVE_COMMIT=$(git rev-parse --short=12 HEAD 2>/dev/null || true) "$program" simulate "$@"; }

# Each row has a range of seeds and the simulator's flags.
fixed_seeds='0..2000
2000..3000 --plain-clients
3000..4000 --keep-deletes
0..2000 --types
0..1000 --zones
0..1000 --hints
0..1000 --links
0..1000 --bursts
0..1000 --majorities
1000..1500 --majorities --types
0..1000 --conditions
1000..1500 --conditions --majorities --types
0..1000 --quotas
1000..1500 --quotas --types
0..300 --types --followers 5
0..1000 --followers 5
0..1000 --followers 5 --scopes
1000..1300 --followers 5 --keep-deletes'

step_seeds() {
    local row
    build_program release
    simulate --scenario all >"$scratch/scenarios.log" || { cat "$scratch/scenarios.log"; return 1; }
    echo "scenarios: $(grep -c '^[HFTQC][0-9]' "$scratch/scenarios.log"), no violation"
    while read -ra row; do simulate --seeds "${row[@]}"; done <<<"$fixed_seeds"
}

tools_containers() {
    require_base_images debian:bookworm-slim
    require_compose
}
step_containers() {
    build_image debug
    add_to_pool IMAGE_IS_BUILT=yes
}

tools_memory() { tools_containers; }
step_memory() {
    build_image release
    IMAGE_IS_BUILT=yes run_own_tests --no-capture
}

# The stored inputs take less time to run than any optimization would take to compile.
step_fuzz() { CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false fuzz --dev "$scratch/corpus" -runs=0; }

# Usage: fuzz PROFILE CORPUS LIMIT. Runs each target on its stored inputs, and then on new ones up to libFuzzer's LIMIT.
# Sanitizers are off, because they need a nightly compiler and the fuzzed crates contain no unsafe code.
fuzz() {
    local targets
    require c++ cargo-fuzz
    targets=$(cargo fuzz list)
    [ -n "$targets" ] || { echo 'cargo fuzz lists no targets' >&2; return 1; }
    quietly cargo fuzz build "$1" --sanitizer none
    export -f fuzz_target
    export scratch
    # Each fuzzer uses one core.
    xargs -n 1 -P "$(getconf _NPROCESSORS_ONLN)" bash -c 'fuzz_target "$@"' - "$@" <<<"$targets"
}

# Usage: fuzz_target PROFILE CORPUS LIMIT TARGET
fuzz_target() {
    local log=$scratch/fuzz-$4.log
    mkdir -p "$2/$4"
    cargo fuzz run "$1" --sanitizer none "$4" "$2/$4" "fuzz/seeds/$4" -- "$3" -timeout=20 >"$log" 2>&1 ||
        { tail -n 60 "$log"; return 1; }
    echo "$4: $(tail -n 1 "$log")"
}

step_upgrade() {
    if [ -z "${MANGROVE_OLD_PROGRAM:-}" ]; then
        build_old_release "$previous_release"
        export MANGROVE_OLD_PROGRAM=$cache/releases/$previous_release/mangrove
    fi
    run_own_tests
}

step_fjall() {
    TEST_ENGINE=fjall run_tests --test=system -- --include-ignored crashes:: chaos:: quorum:: \
        faults::{hundred_kills,interval_durability,rolling_restart,rotating_partitions}
}

tools_production() {
    require python3 dpkg-deb cargo-deb garage
    require_base_images debian:bookworm-slim
    quietly docker build --tag mangrove-host:local tests/deploy/production
}
step_production() {
    # The image's binary runs on Debian 12, whichever C library this machine has.
    build_image debug
    docker run --rm --entrypoint cat mangrove:local /usr/local/bin/mangrove >"$scratch/mangrove"
    rm -rf target/debian
    CARGO_TARGET_DIR=$PWD/target quietly deploy/debian/build "$scratch/mangrove" --compress-system --compress-type gzip --fast
    python3 -B tests/deploy/production/check.py target/debian/*.deb
}

step_chaos() { run_own_tests; }

tools_recovery() { require_fault_injection; }
step_recovery() { run_own_tests; }

step_cuts() {
    if [ "$(id -u)" != 0 ] || [ ! -e /dev/fuse ] || ! has mkfs.ext4 || ! has ip; then
        unavailable "power cuts at block level need Linux, root, FUSE, loop devices, mkfs.ext4 and ip"
    fi
    require python3
    cargo build --release --locked
    python3 tests/disk/power_cut.py "$(target_directory)/release/mangrove" --seed "${TEST_SEED:-1}"
}

tools_regions() {
    if [ "$(id -u)" != 0 ] || [ ! -e /dev/net/tun ] || ! has ip || ! has nsenter || ! tests/cluster/regions/wan sandbox true; then
        unavailable "simulated regions need Linux, root, network namespaces, /dev/net/tun, ip and nsenter"
    fi
    require python3
}
step_regions() {
    cargo build --release --locked
    python3 tests/cluster/regions/check.py "$(target_directory)/release/mangrove"
}

tools_applications() { require_application_tools; }
step_applications() {
    local script=crowd.py
    if [ "$1" = faults ]; then
        script=check.py
        tools_regions
        require traefik
    else
        require_docker
    fi
    install_clients "$scratch/$1"
    cargo build --release --locked -p mangrove-client --example application
    build_program release
    python3 "tests/deploy/applications/$script" "$program"
}

tools_benchmarks() {
    if [ -x "$shared/current-peers" ]; then PATH=$("$shared/current-peers" "$cache/peers"):$PATH; fi
    require python3 etcd etcdctl etcdutl nats-server redis-server redis-benchmark redis-cli wrk node rsync zstd
    require_python_packages benchmarks aiohttp==3.14.5 hiredis==3.5.0 nats-py==2.17.0 redis==8.2.1
    export NODE_PATH=${NODE_PATH:-/usr/share/nodejs}
    node --require redis --eval '' 2>/dev/null || install_from_debian node-redis || unavailable "node-redis is not in NODE_PATH"
}
step_benchmarks() {
    local programs
    build_with_benchmarks cluster peers features >"$scratch/programs"
    mapfile -t programs <"$scratch/programs"
    python3 -B benches/publish measure "${programs[@]}"
}

step_msrv() {
    require_rust "$(workspace_property rust-version)"
    cargo check --workspace --all-targets --locked --target-dir "$(target_directory)/msrv"
}

# KUBECONFIG may select a cluster that is not meant for tests, so it applies only if the command line names this step.
step_kubernetes() {
    local tests=(cargo test --workspace --locked --test system -- --ignored --test-threads=2 --nocapture kubernetes::)
    if [[ $arguments == *' kubernetes '* && -n ${KUBECONFIG:-} ]]; then
        require helm kubectl
        if [ -z "${TEST_IMAGE:-}" ]; then load_test_images_into_kind; fi
        "${tests[@]}"
    elif [ -x "$shared/kubernetes" ] && [ "$(id -u)" = 0 ]; then
        build_test_images
        docker save --output "$scratch/images.tar" "$TEST_IMAGE" "$TEST_OLD_IMAGE" "$TEST_NGINX_IMAGE"
        # The cluster has no network, so the tests are built first.
        cargo test --workspace --locked --test system --no-run
        # shellcheck disable=SC2016 # The inner shell expands the arguments.
        "$shared/kubernetes" run bash -ec 'import-image "$0"; "$@"' "$scratch/images.tar" "${tests[@]}"
    else
        unavailable "there is no test cluster; KUBECONFIG=FILE .ci/run kubernetes uses yours"
    fi
}

build_test_images() {
    build_image release
    build_old_image "$previous_release"
    quietly docker build --tag mangrove-nginx:local deploy/bundles
    export TEST_IMAGE=mangrove:local TEST_OLD_IMAGE=mangrove:$previous_release TEST_NGINX_IMAGE=mangrove-nginx:local
}

load_test_images_into_kind() {
    local context
    context=$(kubectl config current-context)
    if [[ $context != kind-* ]]; then
        echo "$context is not a kind cluster: push the images to a registry that it can use, and set TEST_IMAGE, TEST_NGINX_IMAGE and TEST_OLD_IMAGE" >&2
        return 1
    fi
    build_test_images
    kind load docker-image --name "${context#kind-}" "$TEST_IMAGE" "$TEST_OLD_IMAGE" "$TEST_NGINX_IMAGE"
}

# No tier includes this step, because its failures may be unrelated to the change under test.
step_search() {
    local mode flags seed=${SEARCH_SEED:-$(($(date +%s) * 1000000))}
    echo "SEARCH_SEED=$seed"
    build_program release
    for mode in "" --plain-clients --keep-deletes --followers=5 '--followers=5 --scopes' --types --zones --hints --links --bursts --majorities --conditions --quotas; do
        read -ra flags <<<"$mode"
        echo "starting at seed $seed${mode:+, with $mode}:"
        simulate --seeds "$seed..$((seed + 1000000))" --for "$((${SIMULATE_SECONDS:-120} / 8))s" "${flags[@]}"
    done
    export PROPTEST_RNG_SEED=$seed TEST_SEED=$seed
    tools_large
    step_test
    (run_own_tests)
    # A release build is worth its compile time only for a long fuzzing run.
    local profile=${FUZZ_SECONDS:+--release}
    fuzz "${profile:---dev}" fuzz/corpus "-max_total_time=${FUZZ_SECONDS:-30}"
}

step_long() { run_own_tests --test-threads num-cpus; }
