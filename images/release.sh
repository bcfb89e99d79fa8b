#!/usr/bin/env bash
# Builds a release for this machine's architecture, into one directory:
#
#   annulus-node-VERSION-ARCH.tar, annulus-operator-VERSION-ARCH.tar   images for docker, ctr or skopeo
#   annulus-VERSION.tgz                                               the chart, which pulls these images
#   annulus-VERSION-linux-ARCH.tar.gz                                 annulus-node, annulus-operator, kubectl-annulus, examples
#   annulus-VERSION-linux-ARCH.cdx.json                               software bill of materials (CycloneDX)
#   annulus-VERSION-linux-ARCH.sha256                                 checksums of all of these
#
#   release.sh [DIRECTORY]    default: dist/VERSION
#
#   ANNULUS_PROFILE        the Cargo profile (default: fast, which takes about 20 minutes on two cores)
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/.."
export ANNULUS_PROFILE=${ANNULUS_PROFILE:-fast}
# The test targets of the Makefile set this wrapper, which compiles with Clippy. Do not use it here: it skips some optimisations.
[[ $ANNULUS_PROFILE == dev ]] || unset RUSTC_WORKSPACE_WRAPPER
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}

die() {
  echo "release.sh: $*" >&2
  exit 1
}

version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
# The chart must have the same version. Each item is FILE:PREFIX, where PREFIX is the text before the version on its line.
for item in 'Chart.yaml:version: ' 'Chart.yaml:appVersion: ' 'values.yaml:  tag: "'; do
  grep -q "^${item#*:}$version" "charts/annulus/${item%%:*}" || die "charts/annulus/${item%%:*} does not match version $version"
done
case $(uname -m) in
  x86_64) arch=amd64 ;;
  aarch64) arch=arm64 ;;
  *) die "there are no releases for $(uname -m)" ;;
esac
name=annulus-$version-linux-$arch
release_dir=${1:-dist/$version}
mkdir -p "$release_dir"
release_dir=$(cd "$release_dir" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
registry=$(sed -n '/^image:/,/^$/s|^  repository: \(.*\)/annulus-operator$|\1|p' charts/annulus/values.yaml)

cargo build --workspace --locked --profile "$ANNULUS_PROFILE" --bin annulus-node --bin annulus-operator --bin kubectl-annulus
ANNULUS_REGISTRY=$registry ANNULUS_VERSION=$version ANNULUS_IMAGES=$work/images images/build.sh node operator
for image in node operator; do
  mv "$work/images/$image.tar" "$release_dir/annulus-$image-$version-$arch.tar"
done

# archive FILE TAR_ARGUMENTS...: creates a gzipped tar file that is reproducible, regardless of the user and the time.
archive() {
  tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 --mode=u=rwX,go=rX --dereference "${@:2}" | gzip -n >"$1"
}
archive "$release_dir/annulus-$version.tgz" --exclude-from=charts/annulus/.helmignore -C charts annulus

profile_dir=$ANNULUS_PROFILE
[[ $profile_dir != dev ]] || profile_dir=debug
mkdir "$work/$name"
for binary in annulus-node annulus-operator kubectl-annulus; do
  strip --strip-debug -o "$work/$name/$binary" "$CARGO_TARGET_DIR/$profile_dir/$binary"
done
cp -r LICENSE examples "$work/$name"
archive "$release_dir/$name.tar.gz" -C "$work" "$name"

images/components.py "$version" "$work/$name"/{annulus-node,annulus-operator,kubectl-annulus} >"$release_dir/$name.cdx.json"
cd "$release_dir"
sha256sum "annulus-node-$version-$arch.tar" "annulus-operator-$version-$arch.tar" "annulus-$version.tgz" "$name.tar.gz" "$name.cdx.json" >"$name.sha256"
echo "version $version for $arch is in $release_dir"
