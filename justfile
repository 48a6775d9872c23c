# Optional shortcuts for common commands. Run `just` to list them.

_default:
    @just --list

# Run all checks that CI runs
gate:
    .ci/run

# Run the given tiers or steps (`.ci/run --list` lists them)
step +STEPS:
    .ci/run {{ STEPS }}

# Run the simulator, tests and fuzzers with new seeds
search:
    .ci/run search

# Start a local three-node cluster
dev *ARGS:
    cargo run --release -- dev {{ ARGS }}

# Run the tests
test *ARGS:
    cargo test --workspace {{ ARGS }}

# Format the code and run Clippy
tidy:
    cargo fmt --all
    cargo clippy --workspace --all-targets -- -D warnings

# Start a three-node cluster in containers
up:
    docker compose -f deploy/compose.yaml up --build

# Run the tests that need Docker
containers:
    cargo test -p mangrove --test system containers:: -- --ignored --test-threads=1 --nocapture

# Run all benchmarks, or those whose name contains FILTER
bench FILTER="":
    cargo bench -p mangrove-benches -- {{ FILTER }}

# Build the API documentation and open it in a browser
doc:
    cargo doc --workspace --no-deps --open
