# Runs one make target as root, for the other workflows.
name: make
on:
  workflow_call:
    inputs:
      target:
        required: true
        type: string
permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    env:
      MAKE_TARGET: ${{ inputs.target }}
      # The runner has kind, but some tests crash the hosts of tests/cluster.
      ANNULUS_TARGET: local
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache-dependency-path: tests/**/go.sum
      - uses: mamba-org/setup-micromamba@v2
      # Some tests enter a user namespace, where root has no privileges over the files of the runner.
      - run: chmod o+rx "$HOME"
      - run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" make "$MAKE_TARGET"
