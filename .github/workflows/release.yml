# Builds a release for both architectures with images/release.sh when a version tag is pushed, and publishes it.
# This workflow has not yet run on GitHub.
name: release
on:
  push:
    tags: ["v*"]
permissions: {}
env:
  REGISTRY: ghcr.io/${{ github.repository_owner }}

jobs:
  build:
    strategy:
      matrix:
        # Use the oldest available runners, because the binaries need at least the glibc version that they were built with.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v4
      - name: The tag is that of the version
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: sudo --preserve-env=PATH,HOME make release RELEASE=dist
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: cd dist && sha256sum --check *.sha256
      - name: Images, each under one name for both architectures
        env:
          GITHUB_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GITHUB_TOKEN"
          for image in annulus-node annulus-operator; do
            buildah manifest create "$image"
            for arch in amd64 arm64; do
              buildah manifest add "$image" "docker-archive:dist/$image-$version-$arch.tar"
            done
            buildah manifest push --all "$image" "docker://$REGISTRY/$image:$version"
          done
      - name: The chart
        env:
          GITHUB_TOKEN: ${{ github.token }}
        run: |
          helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GITHUB_TOKEN"
          helm push "dist/annulus-${GITHUB_REF_NAME#v}.tgz" "oci://$REGISTRY/charts"
      - name: All files, as a draft that a person publishes
        env:
          GITHUB_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --title "$GITHUB_REF_NAME" dist/*
