#!/usr/bin/env bash
# Runs a command with empty caches, as in CI, and prints how long it took. Example: bare.sh make demo
#
# It uses this machine's Rust, Go and Debian packages. Downloads and build output go to a temporary directory, which is removed at
# the end. KEEP_CACHE=1 keeps that directory, and CACHE=DIRECTORY reuses a kept one.
set -euo pipefail
(($#)) || { echo "usage: bare.sh COMMAND..." >&2; exit 2; }
directory=${CACHE:-$(mktemp -d /var/tmp/annulus-bare.XXXXXX)}
clean_up() {
  [[ -z ${KEEP_CACHE-}${CACHE-} ]] || return 0
  # Go makes its downloaded modules read-only, which would make `rm` fail.
  chmod -R u+w "$directory"
  rm -rf "$directory"
}
trap clean_up EXIT
unset CARGO_TARGET_DIR RUSTC_WORKSPACE_WRAPPER GOFLAGS
export CI=true
export RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup}
export CARGO_HOME=$directory/cargo XDG_CACHE_HOME=$directory/cache
export GOPATH=$directory/go GOMODCACHE=$directory/go/pkg/mod GOCACHE=$directory/go-build
echo "everything is downloaded and built in $directory" >&2
exit_status=0
"$@" || exit_status=$?
echo "took $((SECONDS / 60)) min $((SECONDS % 60)) s" >&2
exit "$exit_status"
