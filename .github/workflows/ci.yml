# Every change runs .ci/run; the long tier runs each night and on request.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 320
    env:
      TIER: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && 'long' || '' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The long tier builds the former release from history.
          fetch-depth: 0
      - run: rustup default 1.100 && rustup component add clippy rustfmt
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        if: env.TIER == 'long'
      # The tests make namespaces and mounts, which takes root.
      - name: .ci/run
        run: |
          sudo git config --system --add safe.directory "$PWD"
          sudo --preserve-env env PATH="$PATH" .ci/run ${TIER:+"$TIER"}
