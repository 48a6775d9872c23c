name: Search

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      SIMULATE_SECONDS: 1800
      FUZZ_SECONDS: 600
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/run
        with:
          command: .ci/run search
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: failing-inputs
          path: fuzz/artifacts
          if-no-files-found: ignore
