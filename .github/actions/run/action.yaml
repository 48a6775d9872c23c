name: Run a script
description: Runs a script from .ci as root, which it needs to install tools and to mount the tests' small disks.
inputs:
  command:
    description: The script and its arguments.
    required: true
runs:
  using: composite
  steps:
    - uses: ./.github/actions/rust
    - uses: mamba-org/setup-micromamba@v3
    # This plugin takes precedence over the runner's. .ci/tools.sh pins the other tools.
    - run: |
        curl -fsSL --create-dirs -o ~/.docker/cli-plugins/docker-compose \
          "https://github.com/docker/compose/releases/download/v2.38.2/docker-compose-linux-$(uname -m)"
        chmod +x ~/.docker/cli-plugins/docker-compose
      shell: bash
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
