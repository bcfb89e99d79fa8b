# shellcheck shell=bash
# Manages the cluster's processes. Each runs in the cluster's network namespace and cgroup, and is identified by its PID and start
# time.
#
# The cgroup also covers unrecorded processes: containers, and leftovers of a crashed up.sh. The records and the cgroup belong
# only to this cluster, so processes are never killed by name.

# All hierarchies with cgroup v1, or the single hierarchy with cgroup v2.
cgroup_hierarchies() {
  if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then
    echo /sys/fs/cgroup
  else
    find /sys/fs/cgroup -mindepth 1 -maxdepth 1 -type d
  fi
}

# The hierarchy that is used to list processes. Any of them would work.
cgroup_of_record() {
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

# weigh PATH SHARES: sets the cgroup's share of the CPU under contention (the default is 1024). For cgroup v2, the value is
# converted with the kubelet's formula.
weigh() {
  if [[ -e /sys/fs/cgroup/cpu/$1/cpu.shares ]]; then
    echo "$2" >"/sys/fs/cgroup/cpu/$1/cpu.shares"
  elif [[ -e /sys/fs/cgroup/$1/cpu.weight ]]; then
    echo $((1 + ($2 - 2) * 9999 / 262142)) >"/sys/fs/cgroup/$1/cpu.weight"
  fi
}

# cgroup_processes [PATH]: prints the PIDs of all processes in the cgroup and its descendants.
cgroup_processes() {
  local top
  top=$(cgroup_of_record)/$cgroup${1:+/$1}
  [[ -d $top ]] || return 0
  find "$top" -name cgroup.procs -exec cat {} + 2>/dev/null | sort -un
}

# Prints the start time of a process, which distinguishes it from a later one with the same PID. Fails if the process has exited,
# even if it is still a zombie.
start_time() {
  local stat
  stat=$(cat "/proc/$1/stat" 2>/dev/null) || return 1
  # The command name in parentheses may contain any character, so count the fields after it.
  awk '$1 == "Z" {exit 1} {print $20}' <<<"${stat##*) }"
}

# alive NAME: whether the recorded process is still running, and its PID has not been reused.
alive() {
  local pid started
  [[ -f $run/pids/$1 ]] || return 1
  read -r pid started <"$run/pids/$1"
  [[ -n $started && $(start_time "$pid") == "$started" ]]
}

# spawn NAME CGROUP COMMAND...: starts the command unless it is already running, with its output in log/NAME.log. It inherits no
# other file descriptors, so it holds neither our lock nor a pipe whose reader waits for EOF.
spawn() {
  local name=$1 group=$cgroup/$2 procs fd
  shift 2
  alive "$name" && return
  make_cgroup "$group"
  procs=$(cgroup_of_record)/$group/cgroup.procs
  (
    for fd in /proc/"$BASHPID"/fd/*; do
      fd=${fd##*/}
      ((fd <= 2)) || exec {fd}>&-
    done
    cd /
    echo "$BASHPID" >"$procs"
    # Linux may divide CPU time among sessions (autogroup), and a concurrent build has many of them. Without this, the API server
    # can take more than three minutes to become ready.
    # shellcheck disable=SC2016 # expanded in the new session
    exec setsid sh -c '{ echo -8 >/proc/self/autogroup; } 2>/dev/null; exec "$@"' sh nsenter --net="$netns" -- "$@"
  ) </dev/null >>"$run/log/$name.log" 2>&1 &
  printf '%s %s\n' $! "$(start_time $!)" >"$run/pids/$name"
}

# stop SIGNAL NAME...: sends the signal to those processes that are running.
stop() {
  local signal=$1 name pid
  shift
  for name in "$@"; do
    alive "$name" || continue
    read -r pid _ <"$run/pids/$name"
    kill -"$signal" "$pid" 2>/dev/null || true
  done
}

# await NAME SECONDS WHAT PROBE...: waits until the probe succeeds. If the process NAME exits or the timeout passes, prints the
# tail of its log and fails.
await() {
  local name=$1 seconds=$2 what=$3
  local deadline=$((SECONDS + seconds))
  shift 3
  until "$@" >/dev/null 2>&1; do
    if ! alive "$name"; then
      explain "$name" "ended before $what"
    elif ((SECONDS >= deadline)); then
      explain "$name" "not $what after $seconds s"
    fi
    sleep 0.1
  done
}

explain() {
  {
    echo "${0##*/}: $1 $2. The end of $run/log/$1.log:"
    tail -n 25 "$run/log/$1.log" | cut -c1-400 | sed 's/^/  | /'
  } >&2
  exit 1
}

# kill_cgroup [PATH]: kills the cgroup's processes until it is empty.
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
