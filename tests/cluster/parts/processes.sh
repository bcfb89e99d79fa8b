# shellcheck shell=bash
# Manages the processes of the local Kubernetes test cluster. Each runs in the cluster's network namespace ($netns) and below its
# cgroup ($cgroup). Its PID and start time are recorded in $run/pids/NAME. These variables come from settings.sh.
#
# The cgroup also contains processes without a PID file: containers, and leftovers of a crashed up.sh. Processes are killed by PID
# file or by cgroup, never by name, so that nothing outside this cluster is affected.

# Prints the mount point of each cgroup hierarchy. There are several with cgroup v1, and one with cgroup v2.
cgroup_hierarchies() {
  if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then
    echo /sys/fs/cgroup
  else
    find /sys/fs/cgroup -mindepth 1 -maxdepth 1 -type d
  fi
}

# Prints the one hierarchy in which processes are placed and listed. Any hierarchy would work.
tracking_hierarchy() {
  local hierarchy
  for hierarchy in /sys/fs/cgroup/pids /sys/fs/cgroup/freezer /sys/fs/cgroup/systemd; do
    [[ ! -e /sys/fs/cgroup/cgroup.controllers && -e $hierarchy/cgroup.procs ]] || continue
    echo "$hierarchy"
    return
  done
  echo /sys/fs/cgroup
}

# make_cgroup PATH: creates the cgroup in every hierarchy. A v1 cpuset starts empty and would accept no process, so each level
# copies its parent's settings.
make_cgroup() {
  local hierarchy level part file
  while read -r hierarchy; do
    level=$hierarchy
    for part in ${1//\// }; do
      if [[ -e $level/cgroup.controllers && $hierarchy == /sys/fs/cgroup ]]; then
        sed 's/[^ ]\+/+&/g' "$level/cgroup.controllers" >"$level/cgroup.subtree_control" 2>/dev/null || true
      fi
      mkdir -p "$level/$part"
      for file in cpuset.cpus cpuset.mems; do
        [[ ${hierarchy##*/} == cpuset && -e $level/$file ]] || continue
        cat "$level/$file" >"$level/$part/$file"
      done
      level+=/$part
    done
  done < <(cgroup_hierarchies)
}

# weigh PATH SHARES: sets the CPU weight of a cgroup, given in cgroup v1 shares (the default is 1024). For cgroup v2, the value is
# converted with the kubelet's formula.
weigh() {
  if [[ -e /sys/fs/cgroup/cpu/$1/cpu.shares ]]; then
    echo "$2" >"/sys/fs/cgroup/cpu/$1/cpu.shares"
  elif [[ -e /sys/fs/cgroup/$1/cpu.weight ]]; then
    echo $((1 + ($2 - 2) * 9999 / 262142)) >"/sys/fs/cgroup/$1/cpu.weight"
  fi
}

# cgroup_processes [PATH]: prints the PIDs of all processes in the cgroup $cgroup/PATH and its descendants.
cgroup_processes() {
  local top
  top=$(tracking_hierarchy)/$cgroup${1:+/$1}
  [[ -d $top ]] || return 0
  find "$top" -name cgroup.procs -exec cat {} + 2>/dev/null | sort -un
}

# Prints the start time of a process, which distinguishes it from a later process with the same PID. Fails if the process has
# exited, even if it is still a zombie.
start_time() {
  local stat
  stat=$(cat "/proc/$1/stat" 2>/dev/null) || return 1
  # The command name in parentheses may contain any character, so count the fields after it.
  awk '$1 == "Z" {exit 1} {print $20}' <<<"${stat##*) }"
}

# alive NAME: whether the process in the PID file is still running, and its PID has not been reused.
alive() {
  local pid started
  [[ -f $run/pids/$1 ]] || return 1
  read -r pid started <"$run/pids/$1"
  [[ -n $started && $(start_time "$pid") == "$started" ]]
}

# spawn NAME CGROUP COMMAND...: starts the command unless it is already running, with its output in log/NAME.log. The command
# inherits no other file descriptors. Otherwise it could hold this script's lock file, or a pipe whose reader waits for EOF.
spawn() {
  local name=$1 group=$cgroup/$2 procs fd
  shift 2
  alive "$name" && return
  make_cgroup "$group"
  procs=$(tracking_hierarchy)/$group/cgroup.procs
  (
    for fd in /proc/"$BASHPID"/fd/*; do
      fd=${fd##*/}
      ((fd <= 2)) || exec {fd}>&-
    done
    cd /
    echo "$BASHPID" >"$procs"
    export GOGC=$go_heap_growth_percent
    # Raise the CPU priority of the new session (nice -8). Linux may divide CPU time among sessions (autogroup), and a concurrent
    # build has many sessions. At the default priority, the API server can take more than three minutes to become ready.
    # shellcheck disable=SC2016 # expanded in the new session
    exec setsid sh -c '{ echo -8 >/proc/self/autogroup; } 2>/dev/null; exec "$@"' sh nsenter --net="$netns" -- "$@"
  ) </dev/null >>"$run/log/$name.log" 2>&1 &
  printf '%s %s\n' $! "$(start_time $!)" >"$run/pids/$name"
  # Otherwise Bash prints "Killed" when down.sh ends the process. This fails if the process has already exited.
  disown $! 2>/dev/null || true
}

# stop SIGNAL NAME...: sends the signal to each named process that is running.
stop() {
  local signal=$1 name pid
  shift
  for name in "$@"; do
    alive "$name" || continue
    read -r pid _ <"$run/pids/$name"
    kill -"$signal" "$pid" 2>/dev/null || true
  done
}

# await NAME SECONDS STATE PROBE...: waits until the command PROBE succeeds. If the process NAME exits or the timeout passes, prints
# the tail of the process's log and exits. STATE describes the awaited state in the error message, for example "ready".
await() {
  local name=$1 seconds=$2 state=$3
  local deadline=$((SECONDS + seconds))
  shift 3
  until "$@" >/dev/null 2>&1; do
    if ! alive "$name"; then
      die_with_log "$name" "exited before it was $state"
    elif ((SECONDS >= deadline)); then
      die_with_log "$name" "is not $state after $seconds s"
    fi
    sleep 0.1
  done
}

# die_with_log NAME MESSAGE: prints the message and the tail of the log of the process NAME, and exits.
die_with_log() {
  {
    echo "${0##*/}: $1 $2. The end of $run/log/$1.log:"
    tail -n 25 "$run/log/$1.log" | cut -c1-400 | sed 's/^/  | /'
  } >&2
  exit 1
}

# kill_cgroup [PATH]: kills the processes in the cgroup $cgroup/PATH until none is left.
kill_cgroup() {
  local pids deadline=$((SECONDS + 20))
  while pids=$(cgroup_processes "${1:-}") && [[ -n $pids ]]; do
    # shellcheck disable=SC2086 # one word for each process
    kill -KILL $pids 2>/dev/null || true
    ((SECONDS < deadline)) || die "processes that cannot be killed: ${pids//$'\n'/ }"
    sleep 0.05
  done
}

remove_cgroup() {
  local hierarchy
  while read -r hierarchy; do
    [[ -d $hierarchy/$cgroup ]] || continue
    find "$hierarchy/$cgroup" -depth -type d -exec rmdir {} + 2>/dev/null || true
  done < <(cgroup_hierarchies)
}
