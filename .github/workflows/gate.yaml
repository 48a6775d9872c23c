name: Gate

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: .ci/run --list default | jq -Rnr '"steps=\([inputs])"' >>"$GITHUB_OUTPUT"
        shell: bash

  step:
    name: ${{ matrix.step }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
        include:
          - step: msrv
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/run
        with:
          command: .ci/run ${{ matrix.step }}

  macos:
    name: macOS (untested)
    runs-on: macos-15
    timeout-minutes: 60
    # Releases are for Linux, so this job does not hold one up.
    if: github.ref_type != 'tag'
    steps:
      - uses: actions/checkout@v5
      - run: cargo check --workspace --all-targets --locked
      - run: ulimit -n 4096 && .ci/run test
