#!/usr/bin/env bash
# Installs the Debian packages that are missing on this machine.
#
#   packages.sh REQUIREMENT=PACKAGE...
#
# Installs each PACKAGE whose REQUIREMENT is missing. A REQUIREMENT is a command or an absolute path. A|B accepts either A or B.
# Safe to run concurrently: the second run waits for the first.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
log=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/packages.log

die() {
  printf 'packages.sh: %s\n' "$*" >&2
  exit 1
}

is_installed() {
  local alternative
  for alternative in ${1//|/ }; do
    if [[ $alternative == /* ]]; then [[ -e $alternative ]]; else command -v "$alternative" >/dev/null; fi && return
  done
  return 1
}

missing_packages() {
  local entry
  for entry; do
    is_installed "${entry%=*}" || echo "${entry#*=}"
  done | sort -u
}

# Some packages start a daemon under systemd. The tests start their own daemons, so the packaged daemon must not run.
# A policy-rc.d that exits with 101 keeps it from starting now, and `systemctl disable` keeps it from starting after a reboot.
install_packages() {
  local policy_script=/usr/sbin/policy-rc.d unit
  printf 'installing %s\n' "$*" >&2
  if [[ -d /run/systemd/system && ! -e $policy_script ]]; then
    printf '#!/bin/sh\nexit 101\n' >"$policy_script"
    chmod +x "$policy_script"
    # shellcheck disable=SC2064 # expand the local variable now, not when the trap runs
    trap "rm -f $policy_script" EXIT
  fi
  {
    apt-get update --quiet
    RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive apt-get install --quiet --yes --no-install-recommends \
      -o DPkg::Lock::Timeout=600 "$@"
  } >"$log" 2>&1 || {
    tail -n 20 "$log" >&2
    die "Debian's packages could not be installed; the full output is in $log"
  }
  [[ -d /run/systemd/system ]] || return 0
  for unit in etcd containerd redis-server docker-registry; do
    [[ " $* " != *" $unit"* ]] || systemctl disable --quiet "$unit" 2>/dev/null || true
  done
}

missing=$(missing_packages "$@")
[[ -n $missing ]] || exit 0
((EUID == 0)) && command -v apt-get >/dev/null ||
  die "install these Debian packages or their equivalents as root, then run it again: ${missing//$'\n'/ }"
mkdir -p "${log%/*}"
exec 8>"$log.lock"
flock 8
# Check again, because a concurrent run may have installed the packages while this run waited for the lock.
missing=$(missing_packages "$@")
[[ -n $missing ]] || exit 0
# shellcheck disable=SC2086 # one word for each package
install_packages $missing
