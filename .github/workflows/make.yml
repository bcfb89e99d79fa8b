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
      - uses: actions/checkout@v6
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - uses: mamba-org/setup-micromamba@v2
      - name: Set up Maven
        env:
          VERSION: 3.10.3
        run: |
          mvn --batch-mode --quiet dependency:copy -Dartifact="org.apache.maven:apache-maven:$VERSION:tar.gz:bin" -DoutputDirectory="$RUNNER_TEMP"
          tar --extract --file "$RUNNER_TEMP/apache-maven-$VERSION-bin.tar.gz" --directory "$RUNNER_TEMP"
          echo "$RUNNER_TEMP/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
      # The wrappers make conda-forge's compiler use the headers and libraries of the runner. Without its -rpath, so do the built programs.
      - name: Set up GCC
        run: |
          programs=$(tests/setup/conda.sh gcc_impl_linux-64 16.2.0)
          sed -i 's/-rpath [^ }]*//' "$programs"/../lib/gcc/*/*/specs
          mkdir "$RUNNER_TEMP/gcc"
          for name in cc gcc; do
            printf '#!/bin/sh\nexec "%s" --sysroot=/ "$@"\n' "$programs/$(uname -m)-conda-linux-gnu-$name" >"$RUNNER_TEMP/gcc/$name"
            chmod +x "$RUNNER_TEMP/gcc/$name"
          done
          echo "$RUNNER_TEMP/gcc" >>"$GITHUB_PATH"
      # Some tests enter a user namespace, where root has no privileges over the files of the runner.
      - run: chmod o+rx "$HOME"
      - run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" make "$MAKE_TARGET"
