# Defines the gate's steps, which CONTRIBUTING.md describes. Each step installs and builds what it needs, so it can run alone.

source .ci/builds.sh

# Each tier also includes the steps of the tiers above it.
quick_steps=(fmt scripts clippy test)
default_steps=(large api redis migration nginx metrics chart browser doc deny advisories fuzz package containers simulate)
release_steps=(upgrade chaos recovery fjall msrv kubernetes source)
# This step needs only CPU time. It starts first, at the lowest priority, and runs whenever the other steps wait.
background_step=simulate

export CARGO_TERM_COLOR="${CARGO_TERM_COLOR:-never}" INSTA_UPDATE=no
# These settings shorten a clean build. They apply only in CI, so that the gate reuses a developer's own build.
if [ "${CI:-}" = true ]; then export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=1 CARGO_PROFILE_DEV_DEBUG=false; fi
# The simulator includes the commit in its failure reports.
if MANGROVE_COMMIT=$(git rev-parse --short=12 HEAD 2>/dev/null); then export MANGROVE_COMMIT; fi

# Usage: run_tests [--OPTION...] [FILTER...]. Runs `cargo test`, and also fails if a filter selects no test.
run_tests() {
    local argument
    cargo test --workspace --locked --no-fail-fast "$@" | tee "$scratch/tests.log"
    for argument; do
        [[ $argument == --* ]] || grep -q "test [^ ]*$argument" "$scratch/tests.log" ||
            { echo "no test matches $argument" >&2; return 1; }
    done
}

run_ignored_system_tests() { run_tests --test=system -- --ignored "$@"; }

step_fmt() { cargo fmt --all --check; }

step_scripts() {
    require shellcheck
    shellcheck --external-sources --check-sourced .ci/run .ci/release .ci/check-release deploy/debian/build deploy/bundles/run-nginx
    require actionlint
    actionlint
}

step_clippy() { cargo clippy --workspace --all-targets --locked -- -D warnings; }

step_test() {
    require_fault_injection
    run_tests
}

# Each large test has `#[ignore = "large: ..."]` on the line above its name.
step_large() {
    local marked names
    [ "$(uname)" = Linux ] || unavailable "several large tests need Linux"
    require_fault_injection
    marked=$(grep -rhA1 --include='*.rs' '#\[ignore = "large:' crates/*/tests crates/*/src tests)
    read -ra names <<<"$(sed -En 's/^ *(async )?(fn )?([a-z0-9_]+)[(,].*/\3/p' <<<"$marked" | tr '\n' ' ')"
    if [ "${#names[@]}" != "$(grep -c 'large:' <<<"$marked")" ]; then
        echo "not every large test has its name below its attribute: $marked" >&2
        return 1
    fi
    run_tests --tests -- --ignored "${names[@]}"
}

step_api() {
    require_python_packages schemathesis schemathesis==4.32.5
    SCHEMATHESIS=$(command -v schemathesis) run_ignored_system_tests --nocapture openapi::
}

step_redis() {
    require redis-cli valkey-server valkey-cli haproxy prometheus-redis-exporter
    require_php_with_redis
    require_python_packages redis -r tests/redis/programs/requirements.txt
    run_ignored_system_tests redis::programs redis::tools redis::differential
}

step_migration() {
    require consul etcd etcdctl redis-cli redis-server pzstd
    run_ignored_system_tests docs::migration
}

step_nginx() {
    require curl nginx
    run_ignored_system_tests bundles::nginx
}

step_metrics() {
    require promtool
    run_ignored_system_tests metrics::
}

step_chart() {
    require helm
    helm lint --strict deploy/helm/mangrove
    run_ignored_system_tests chart::
}

step_browser() {
    require chromedriver
    run_ignored_system_tests --test-threads=2 dashboard::
}

step_doc() { RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --document-private-items --locked; }

step_deny() {
    require cargo-deny
    cargo deny --locked check bans licenses sources
}

step_advisories() {
    require cargo-deny timeout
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

step_image() { build_image; }

step_package() {
    require dpkg-deb cargo-deb helm
    build_image
    PREBUILT_IMAGE=mangrove:local .ci/release
    # This image must not be mistaken for that of a real release.
    quietly docker rmi "mangrove:$(workspace_property version)"
}

step_source() {
    require_base_images debian:bookworm-slim rust:1-slim-bookworm
    require dpkg-deb cargo-deb helm
    require_compose
    quietly "${compose[@]}" -f deploy/compose.yaml build n1
    .ci/release
}

step_simulate() {
    local program=$scratch/mangrove
    build_optimized_binary
    "$program" simulate --scenario all >"$scratch/scenarios.log" || { cat "$scratch/scenarios.log"; return 1; }
    echo "scenarios: $(grep -c '^[HFT][0-9]' "$scratch/scenarios.log"), no violation"
    "$program" simulate --seeds 0..2000
    "$program" simulate --seeds 2000..3000 --plain-clients
    "$program" simulate --seeds 3000..4000 --keep-deletes
    "$program" simulate --seeds 0..2000 --types
    "$program" simulate --seeds 0..300 --types --followers 5
    "$program" simulate --seeds 0..1000 --followers 5
    "$program" simulate --seeds 1000..1300 --followers 5 --keep-deletes
}

step_containers() { test_containers containers:: --skip=containers::memory; }

step_memory() { test_containers containers::memory; }

test_containers() {
    build_image
    require_compose
    IMAGE_IS_BUILT=yes run_ignored_system_tests --test-threads=1 --nocapture "$@"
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

# Each released commit has an archive of its data in tests/frozen.
step_upgrade() {
    local archive commit
    if [ -n "${MANGROVE_OLD_PROGRAM:-}" ]; then
        run_ignored_system_tests frozen::mixed
        return
    fi
    for archive in tests/frozen/*.tar.gz; do
        commit=$(basename "$archive" .tar.gz)
        build_old_release "$commit"
        echo "upgrading from $commit:"
        MANGROVE_OLD_PROGRAM=$cache/releases/$commit/mangrove run_ignored_system_tests frozen::mixed
    done
}

step_fjall() {
    TEST_ENGINE=fjall run_tests --test=system -- --include-ignored crashes:: chaos:: quorum:: \
        faults::{hundred_kills,interval_durability,rolling_restart,rotating_partitions}
}

step_chaos() { run_ignored_system_tests chaos::; }

step_recovery() {
    require_fault_injection
    run_ignored_system_tests recovery_table::
}

step_msrv() {
    require_rust "$(workspace_property rust-version)"
    cargo check --workspace --all-targets --locked --target-dir target/msrv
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
    build_image
    build_old_image 2b7d561
    quietly docker build --tag mangrove-nginx:local deploy/bundles
    export TEST_IMAGE=mangrove:local TEST_OLD_IMAGE=mangrove:2b7d561 TEST_NGINX_IMAGE=mangrove-nginx:local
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
    local mode seed=${SEARCH_SEED:-$(($(date +%s) * 1000000))}
    echo "SEARCH_SEED=$seed"
    build_optimized_binary
    for mode in "" --plain-clients --keep-deletes --followers=5 --types; do
        echo "starting at seed $seed${mode:+, with $mode}:"
        "$scratch/mangrove" simulate --seeds "$seed..$((seed + 1000000))" --for "$((${SIMULATE_SECONDS:-120} / 5))s" ${mode:+"$mode"}
    done
    export PROPTEST_RNG_SEED=$seed TEST_SEED=$seed
    step_test
    step_large
    # A release build is worth its compile time only for a long fuzzing run.
    local profile=${FUZZ_SECONDS:+--release}
    fuzz "${profile:---dev}" fuzz/corpus "-max_total_time=${FUZZ_SECONDS:-30}"
}

step_long() {
    export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(getconf _NPROCESSORS_ONLN)}
    run_tests --lib --test=all -- --ignored
    run_ignored_system_tests bench:: chaos:: file_damage:: restored::
}
