#!/usr/bin/env bash
# Pushes the images of a release, with all their architectures. Uses the credentials of `skopeo login` or `docker login`.
#
#   push.sh REGISTRY [DIRECTORY]    DIRECTORY is the output of release.sh; default: dist/VERSION
#
#   PUSH_FLAGS    flags for `skopeo copy`, such as --dest-tls-verify=false
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/.."
registry=${1:?name a registry, such as registry.example.com/team}
version=$(sed -n 's/^appVersion: //p' charts/annulus/Chart.yaml)
read -ra flags <<<"${PUSH_FLAGS-}"
tests/setup/packages.sh skopeo=skopeo
for image in annulus-node annulus-operator; do
  skopeo --policy images/policy.json copy --all "${flags[@]}" "oci-archive:${2:-dist/$version}/$image-$version.tar" \
    "docker://${registry%/}/$image:$version"
done
echo "install the chart with --set registry=$registry"
