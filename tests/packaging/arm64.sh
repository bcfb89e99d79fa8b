#!/usr/bin/env bash
# Compiles the node for arm64, and tests it under emulation: in a ring of x86-64 nodes, and on the stored data of each release.
#
# Nodes are started by another process, so the kernel must run the emulator. It is registered in a private user namespace, which
# needs Linux 6.7, and leaves the host unchanged.
#
# Run this on an idle machine. The emulator translates a command's code when it is first executed, which can take a second of CPU time.
# If a node sends no heartbeat for that long, its peers disconnect, and the command fails.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/../.."
source tests/cluster/parts/settings.sh
source images/toolchain.sh
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}

# Runs a command that can execute arm64 binaries. They are recognized by the machine type at offset 18 of the ELF header.
emulated() {
  # shellcheck disable=SC2016 # the inner shell expands these
  QEMU_LD_PREFIX=/usr/aarch64-linux-gnu unshare --map-root-user --mount -- bash -euc '
    mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
    printf %s ":arm64:M:18:\xb7\x00::$(command -v qemu-aarch64):" >/proc/sys/fs/binfmt_misc/register
    exec "$@"' - "$@"
}

tests/setup/packages.sh qemu-aarch64=qemu-user
need_toolchain arm64
compile amd64 dev annulus-node
# An emulated development build is too slow for the time limit of scripts.
RUSTC_WORKSPACE_WRAPPER='' compile arm64 release annulus-node
# With one thread, a slow emulated script delays the heartbeats of its node, and its peers disconnect.
export TOKIO_WORKER_THREADS=2
run=(cargo test --workspace --locked --test processes -- --ignored --test-threads=1)
ANNULUS_FOREIGN_NODE=$binaries/annulus-node emulated "${run[@]}" released::architectures::
ANNULUS_NODE=$binaries/annulus-node emulated "${run[@]}" released::data:: --skip record_data
