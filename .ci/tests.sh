# Selects and runs ignored tests. The pool is a single run of nextest with the tests of several steps, so that no step waits
# for its slowest test. .config/nextest.toml schedules it. A list of tests has lines of the form `BINARY_ID TEST_NAME`.

source .ci/builds.sh

# With the saved metadata, nextest does not call Cargo, whose build lock a lint in the background may hold.
nextest() {
    cargo nextest "$@" --binaries-metadata "$scratch/binaries.json" --cargo-metadata "$scratch/cargo.json"
}

# Provides the list $scratch/ignored.
list_ignored_tests() {
    if [ -s "$scratch/ignored" ]; then return; fi
    require cargo-nextest
    build_tests
    cargo metadata --format-version 1 --no-deps >"$scratch/cargo.json"
    cargo nextest list --workspace --locked --cargo-quiet --list-type binaries-only --message-format json >"$scratch/binaries.json"
    nextest list --run-ignored only --color never --message-format oneline >"$scratch/ignored"
}

# Usage: marked WORD. Prints a pattern for each test that has `#[ignore = "WORD: ..."]` on the line above its name.
marked() {
    grep -rhA1 --include='*.rs' "#\[ignore = \"$1:" crates tests | sed -En 's/^ *(async )?(fn )?([a-z0-9_]+)[(,].*/[ :]\3$/p'
}

# Usage: system PREFIX... Prints patterns for the system tests whose names start with these prefixes.
system() { printf '::system %s\n' "$@"; }

# Usage: select_tests STEP. Provides the list $scratch/STEP.tests, and fails if one of the step's patterns matches no test.
select_tests() {
    local pattern
    list_ignored_tests
    test_patterns "$1" | while read -r pattern; do
        grep -E -- "$pattern" "$scratch/ignored" || { echo "no ignored test matches $pattern" >&2; exit 1; }
    done | sort -u >"$scratch/$1.tests"
}

select_own_tests() {
    select_tests "$step"
    [ -s "$scratch/$step.tests" ] || { echo "the step $step has no tests" >&2; return 1; }
}

# Usage: threads_for_cores FACTOR. Prints that number of threads for each core. It counts at most four cores.
threads_for_cores() {
    local cores
    cores=$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
    echo $((cores > 4 ? 4 * $1 : cores * $1))
}

# Usage: run_listed_tests LIST [NEXTEST_OPTION...]
run_listed_tests() {
    local binary name host filters=() code=0
    while read -r binary name; do filters+=(-E "binary_id(=$binary) & test(=$name)"); done <"$1"
    host=$(rustc --print host-tuple | tr '[:lower:]-' '[:upper:]_')
    export "CARGO_TARGET_${host}_RUNNER=.ci/measure-test" MEASUREMENTS=$scratch/$step.measurements
    mkdir -p "$MEASUREMENTS"
    # Most of these tests wait for real nodes. With more of them at once, a node could be delayed beyond its timeouts.
    export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(threads_for_cores 2)}
    nextest run --run-ignored only --retries 0 --no-fail-fast "${filters[@]}" "${@:2}" || code=$?
    echo 'The tests that took the most CPU time:'
    (cd "$MEASUREMENTS" && awk '{ printf "%7.1f s  %s\n", ($3 + $4) / 1000, FILENAME }' [a-z]*) | sort -rn | sed -n 1,30p
    return "$code"
}

# Usage: run_own_tests [NEXTEST_OPTION...]. Runs the tests of the current step immediately, outside the pool.
run_own_tests() {
    select_own_tests
    run_listed_tests "$scratch/$step.tests" "$@"
}

# Usage: add_to_pool [NAME=VALUE...]. Ends a step by leaving its tests to the pool, which gets these environment variables.
add_to_pool() {
    local variable
    select_own_tests
    for variable; do echo "$variable"; done >"$scratch/$step.pooled"
    echo "tests for the pool: $(grep -c . "$scratch/$step.tests")"
}

step_pool() {
    local name variable
    for name in $pooled; do
        while read -r variable; do export "${variable?}"; done <"$scratch/$name.pooled"
        cat "$scratch/$name.tests"
    done >"$scratch/pool.tests"
    run_listed_tests "$scratch/pool.tests" --profile pool
}

# Usage: measurements_of_tests STEP. A test that the pool did not finish counts as failed.
measurements_of_tests() {
    local test
    while read -r test; do grep -s . "$scratch/pool.measurements/${test//\//-}" || echo 1 0 0 0; done <"$scratch/$1.tests"
}

# Fails if an ignored test belongs to no step of a tier.
step_tiers() {
    local name
    [ "$(uname)" = Linux ] || unavailable "other systems also ignore the tests that need Linux"
    for name in $(expand all); do
        select_tests "$name"
        cat "$scratch/$name.tests" >>"$scratch/assigned"
    done
    if grep -vxFf "$scratch/assigned" "$scratch/ignored" >&2; then
        echo 'no tier runs these tests; see test_patterns in .ci/steps.sh' >&2
        return 1
    fi
    echo "all $(grep -c . "$scratch/ignored") ignored tests belong to a tier"
}
