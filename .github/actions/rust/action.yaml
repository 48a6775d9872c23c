name: Install Rust
description: Installs a fixed compiler, so that the lints of a new Rust release cannot fail an unrelated change.
runs:
  using: composite
  steps:
    - run: rustup toolchain install 1.100 --profile default --no-self-update && rustup default 1.100
      shell: bash
    # The runner's cache restores this directory, so the gate must not choose its own.
    - run: echo "CARGO_TARGET_DIR=$GITHUB_WORKSPACE/target" >>"$GITHUB_ENV"
      shell: bash
