name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  gate:
    uses: ./.github/workflows/gate.yaml

  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v7
      # The job `gate` runs `default` and `msrv`, `build` builds from source, and the runner has no Kubernetes cluster.
      - id: list
        run: |
          .ci/run --list all | grep -vxF "$(.ci/run --list default)" | grep -vE '^(msrv|source|kubernetes)' |
            jq -Rnr '"steps=\([inputs])"' >>"$GITHUB_OUTPUT"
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
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests build the previous release.
          fetch-depth: 0
      - uses: ./.github/actions/run
        with:
          command: .ci/run ${{ matrix.step }}

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/run
        with:
          command: .ci/release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: release-${{ matrix.runner }}
          path: target/artifacts/mangrove*
          if-no-files-found: error

  draft:
    needs: [gate, step, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: release-*
      # Both builds contain the chart, and the second copy replaces the first.
      - run: |
          for build in release-*; do cp "$build"/* .; done
          sha256sum mangrove* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag mangrove* SHA256SUMS \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
