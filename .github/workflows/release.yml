# Builds a release for both architectures with images/release.sh when a version tag is pushed, and publishes it.
name: release
on:
  push:
    tags: ["v*"]
permissions: {}
env:
  REGISTRY: ghcr.io/${{ github.repository_owner }}

jobs:
  build:
    runs-on: ubuntu-24.04
    # The binaries need the glibc that they were built with, and this is the oldest Debian with Buildah 1.27 or later. The build
    # installs its packages, and rustup the version in rust-toolchain.toml. Buildah needs privileges to create namespaces.
    container:
      image: rust:1-bookworm
      options: --privileged
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
      - name: The tag is that of the version
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # The builds of actions/setup-python need a newer glibc than this container has.
      - uses: mamba-org/setup-micromamba@v2
      - name: Set up Python
        run: tests/setup/conda.sh python "$(cat .python-version)" >>"$GITHUB_PATH"
      - run: make release RELEASE=dist
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - run: cd dist && sha256sum --check ./*.sha256
      - name: Images, each under one name for both architectures
        env:
          GITHUB_TOKEN: ${{ github.token }}
          REGISTRY_AUTH_FILE: ${{ runner.temp }}/auth.json
        run: |
          skopeo login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GITHUB_TOKEN"
          images/push.sh "${REGISTRY,,}" dist
      - name: The chart
        env:
          GITHUB_TOKEN: ${{ github.token }}
        run: |
          helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GITHUB_TOKEN"
          helm push "dist/annulus-${GITHUB_REF_NAME#v}.tgz" "oci://${REGISTRY,,}/charts"
      - name: All files, as a draft that a person publishes
        env:
          GITHUB_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --title "$GITHUB_REF_NAME" dist/*
