name: Gate

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  step:
    name: ${{ matrix.step }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # The steps of `default` share one build, so they share a job.
        step: [default, msrv]
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/run
        with:
          command: .ci/run --keep-going ${{ matrix.step }}

  macos:
    name: macOS (untested)
    runs-on: macos-15
    timeout-minutes: 60
    # Releases are for Linux, so this job does not hold one up.
    if: github.ref_type != 'tag'
    # The tests are not known to pass on macOS.
    continue-on-error: true
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/rust
      - run: cargo check --workspace --all-targets --locked
      - run: ulimit -n 4096 && .ci/run test
