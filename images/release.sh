#!/usr/bin/env bash
# Builds a release into one directory. Needs no root once its Debian packages are installed.
#
#   annulus-node-VERSION.tar, annulus-operator-VERSION.tar   OCI archives, each with an index of all architectures
#   annulus-VERSION.tgz                                     the chart, which pulls these images
#   annulus-VERSION-linux-ARCH.tar.gz                       annulus-node, annulus-operator, kubectl-annulus, examples
#   annulus-VERSION-linux-ARCH.cdx.json                     software bill of materials (CycloneDX)
#   annulus-VERSION.sha256                                  checksums of all of these
#
#   release.sh [DIRECTORY]    default: dist/VERSION
#
#   ARCHITECTURES      default: "amd64 arm64"
#   ANNULUS_PROFILE    the Cargo profile (default: fast, which takes about 20 minutes for each compilation on two cores)
#   PGO                "no" skips profile-guided optimization, which compiles the node twice. It applies only to the profile
#                      `fast`, on the machine's own architecture.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/.."
source tests/cluster/parts/settings.sh
source images/toolchain.sh
source images/pgo.sh
profile=${ANNULUS_PROFILE:-fast}
# The test targets of the Makefile set this wrapper, which compiles with Clippy. Do not use it here: it skips some optimisations.
[[ $profile == dev ]] || unset RUSTC_WORKSPACE_WRAPPER
read -ra architectures <<<"${ARCHITECTURES:-amd64 arm64}"
programs=(annulus-node annulus-operator kubectl-annulus)
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
registry=$(sed -n '/^image:/,/^$/s|^  repository: \(.*\)/annulus-operator$|\1|p' charts/annulus/values.yaml)

main() {
  local release_dir=${1:-dist/$version} item arch
  # The chart must have the same version. Each item is FILE:PREFIX, where PREFIX is the text before the version on its line.
  for item in 'Chart.yaml:version: ' 'Chart.yaml:appVersion: ' 'values.yaml:  tag: "'; do
    grep -q "^${item#*:}$version" "charts/annulus/${item%%:*}" || die "charts/annulus/${item%%:*} does not match version $version"
  done
  # Report missing tools before the first long compilation.
  need_buildah
  python3 -c 'import sys; sys.exit(sys.version_info < (3, 15))' || die "needs Python 3.15 or later"
  for arch in "${architectures[@]}"; do need_toolchain "$arch"; done
  work=$(mktemp -d)
  trap 'remove_work "$work"' EXIT
  output=$work/output
  mkdir -p "$output" "$release_dir"
  for arch in "${architectures[@]}"; do
    if [[ $arch == "$host_arch" && $profile == fast && ${PGO-} != no ]]; then
      compile_with_pgo "$profile" "${programs[@]}"
    else
      compile "$arch" "$profile" "${programs[@]}"
    fi
    package "$arch"
  done
  write_index node
  write_index operator
  archive "$output/annulus-$version.tgz" --exclude-from=charts/annulus/.helmignore -C charts annulus
  (cd "$output" && sha256sum -- *) >"$work/annulus-$version.sha256"
  mv "$output"/* "$work/annulus-$version.sha256" "$release_dir"
  echo "version $version for ${architectures[*]} is in $release_dir"
}

# package ARCH: builds the images, the archive and the bill of materials from the directory $binaries.
package() {
  local name=annulus-$version-linux-$1 program
  ANNULUS_ARCH=$1 ANNULUS_BINARIES=$binaries ANNULUS_REGISTRY=$registry ANNULUS_VERSION=$version ANNULUS_IMAGES=$work/$1 \
    images/build.sh node operator
  for program in "${programs[@]}"; do copy_stripped "$1" "$binaries/$program" "$work/$name"; done
  cp -r LICENSE examples "$work/$name"
  archive "$output/$name.tar.gz" -C "$work" "$name"
  for program in "${programs[@]}"; do libraries_of "$1" "$binaries/$program"; done |
    images/components.py "$version" "$(cpu_of "$1")-unknown-linux-gnu" "${programs[@]}" >"$output/$name.cdx.json"
}

# write_index IMAGE: combines the architectures of an image.
write_index() {
  local arch
  isolated_buildah "$work" manifest create "$1" >/dev/null
  for arch in "${architectures[@]}"; do
    isolated_buildah "$work" manifest add "$1" "docker-archive:$work/$arch/$1.tar" >/dev/null
  done
  isolated_buildah "$work" manifest push --signature-policy images/policy.json --quiet --all --format oci "$1" \
    "oci-archive:$output/annulus-$1-$version.tar:$registry/annulus-$1:$version"
}

# archive FILE TAR_ARGUMENTS...: creates a gzipped tar file that is reproducible, regardless of the user and the time.
archive() {
  tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 --mode=u=rwX,go=rX --dereference "${@:2}" | gzip -n >"$1"
}

main "$@"
