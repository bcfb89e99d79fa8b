#!/usr/bin/env bash
# Runs a command with empty caches, as in CI, and prints how long it took: bare.sh make demo
#
# It uses this machine's Rust, Go and Debian packages. Downloads and build output go to a temporary directory, which is removed at
# the end. KEEP_CACHE=1 keeps that directory, and CACHE=DIRECTORY reuses a kept one.
set -euo pipefail
(($#)) || { echo "usage: bare.sh COMMAND..." >&2; exit 2; }
folder=${CACHE:-$(mktemp -d /var/tmp/annulus-bare.XXXXXX)}
clean_up() {
  [[ -z ${KEEP_CACHE-}${CACHE-} ]] || return 0
  # Go makes its modules read-only.
  chmod -R u+w "$folder"
  rm -rf "$folder"
}
trap clean_up EXIT
unset CARGO_TARGET_DIR RUSTC_WORKSPACE_WRAPPER GOFLAGS
export CI=true
export RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}
export CARGO_HOME=$folder/cargo XDG_CACHE_HOME=$folder/cache
export GOPATH=$folder/go GOMODCACHE=$folder/go/pkg/mod GOCACHE=$folder/go-build
echo "everything is downloaded and built in $folder" >&2
result=0
"$@" || result=$?
echo "took $((SECONDS / 60)) min $((SECONDS % 60)) s" >&2
exit "$result"
