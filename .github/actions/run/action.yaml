name: Run a script
description: Runs a script from .ci as root, which it needs to install tools and to mount the tests' small disks.
inputs:
  command:
    description: The script and its arguments.
    required: true
runs:
  using: composite
  steps:
    # A fixed compiler keeps the lints of a new Rust release from failing an unrelated change.
    - run: rustup toolchain install 1.95 --profile default --no-self-update && rustup default 1.95
      shell: bash
    - uses: mamba-org/setup-micromamba@v2
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.command }}
        cache-directories: ~/.cache/mangrove/releases
    - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" bash -c "$COMMAND"
      shell: bash
      env:
        COMMAND: ${{ inputs.command }}
    # The cache and later steps run as the ordinary user.
    - run: sudo chown -R "$USER" "$HOME"
      shell: bash
      if: always()
