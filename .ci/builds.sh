# Builds the binaries and images that several steps and a release share.

source .ci/tools.sh

# Usage: workspace_property NAME. Prints a property of all crates, such as `version`.
workspace_property() { sed -n "s/^$1 = \"\(.*\)\"$/\1/p" Cargo.toml; }

target_directory() { cargo metadata --format-version 1 --no-deps | sed 's/.*"target_directory":"\([^"]*\)".*/\1/'; }

# In CI, the build is kept in the cache, so that the next checkout reuses the compiled dependencies.
choose_target_directory() {
    if [ "${CI:-}" != true ] || [ -n "${CARGO_TARGET_DIR:-}" ]; then return; fi
    export CARGO_TARGET_DIR=$cache/target
    local stamp=$cache/last-checkout changed=(-type f)
    mkdir -p "$cache"
    # Cargo compares modification times, which an unpacked or copied checkout may have from before the last build.
    if grep -qsxF "$PWD" "$stamp"; then changed+=(-cnewer "$stamp"); fi
    find . \( -name .git -o -name target \) -prune -o "${changed[@]}" -exec touch {} +
    echo "$PWD" >"$stamp"
}

# Calls Cargo only once in a run of the gate, because a lint in the background may hold the build lock later.
build_tests() {
    if [ -e "$scratch/built" ]; then return; fi
    if [ -e "$scratch/unbuildable" ] || ! cargo test --workspace --locked --no-run; then
        echo 'the tests do not compile' | tee "$scratch/unbuildable" >&2
        return 1
    fi
    touch "$scratch/built"
}

# Usage: build_program debug|release. Sets `program` to the path of the tests' binary, or of an optimized one.
build_program() {
    if [ "$1" = debug ]; then build_tests; else cargo build --release --locked --bin mangrove; fi
    program=$(target_directory)/$1/mangrove
}

# Usage: build_with_benchmarks NAME... Prints `--NAME=EXECUTABLE` for `mangrove` and each of these benchmarks.
# Separate builds would compile most crates twice, because the benchmarks enable further features of two dependencies.
build_with_benchmarks() {
    cargo build --release --locked -p mangrove -p mangrove-benches --bin mangrove "${@/#/--bench=}" --message-format json-render-diagnostics |
        sed -n 's/.*"name":"\([^"]*\)".*"executable":"\([^"]*\)".*/--\1=\2/p'
}

# Usage: install_clients DIRECTORY. Builds both packages, and installs them there. Python then imports from there.
install_clients() {
    quietly python3 -m build --outdir "$1/dist" clients/python
    quietly python3 -m pip install --no-compile --target "$1/python" "$1"/dist/*.whl
    export PYTHONPATH=$1/python
    quietly npm pack --offline --no-update-notifier --pack-destination "$1/dist" ./clients/javascript
    quietly npm install --offline --no-update-notifier --no-audit --prefix "$1" "$1"/dist/*.tgz
}

# Usage: build_image_from_source DIRECTORY TAG. Builds the image in the same way as users do.
build_image_from_source() {
    require_base_images debian:bookworm-slim rust:1-slim-bookworm
    echo "building $2 from source"
    quietly docker build --file "$1/deploy/Dockerfile" --tag "$2" "$1"
}

# Usage: build_image_from_binary BINARY TAG. Builds only the last stage of deploy/Dockerfile.
build_image_from_binary() {
    require_base_images debian:bookworm-slim
    mkdir -p "$scratch/image/out/data"
    install -s "$1" "$scratch/image/out/mangrove"
    sed -n '/^# --- 3\./,$ { s/ --from=build//; p; }' deploy/Dockerfile >"$scratch/image/Dockerfile"
    quietly docker build --tag "$2" "$scratch/image"
}

# A binary that is built on a newer system may need a newer C library than the image has.
image_runs() { docker run --rm "$1" --version; }

# Usage: build_image debug|release. Builds mangrove:local in the quickest way that works here.
build_image() {
    require_docker
    build_program "$1"
    build_image_from_binary "$program" mangrove:local
    image_runs mangrove:local || build_image_from_source . mangrove:local
}

# Usage: extract_commit COMMIT. Provides its files in $scratch/COMMIT.
extract_commit() {
    git cat-file -e "$1^{commit}" || unavailable "this clone lacks the commit $1; run git fetch --unshallow"
    mkdir -p "$scratch/$1"
    # The files get new times, so that Cargo does not take another commit's build for current.
    git archive "$1" | tar -xm -C "$scratch/$1"
}

# Usage: build_old_release COMMIT. Provides $cache/releases/COMMIT/mangrove.
build_old_release() {
    local dir=$cache/releases/$1
    if [ -x "$dir/mangrove" ]; then return; fi
    extract_commit "$1"
    mkdir -p "$dir"
    echo "building $1"
    (cd "$scratch/$1" && CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false quietly cargo build --locked --target-dir "$scratch/old-target" --bin mangrove)
    # The rename keeps an interrupted copy out of the cache.
    install -s "$scratch/old-target/debug/mangrove" "$dir/mangrove.$$"
    mv "$dir/mangrove.$$" "$dir/mangrove"
}

# Usage: build_old_image COMMIT. Builds mangrove:COMMIT.
build_old_image() {
    build_old_release "$1"
    build_image_from_binary "$cache/releases/$1/mangrove" "mangrove:$1"
    if ! image_runs "mangrove:$1"; then
        extract_commit "$1"
        build_image_from_source "$scratch/$1" "mangrove:$1"
    fi
}
