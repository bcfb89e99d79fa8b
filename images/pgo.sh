# shellcheck shell=bash
# Profile-guided optimization: compiles a node that counts its branches, runs a workload on it, and compiles again with the counts.
# Needs toolchain.sh.

# compile_with_pgo PROFILE BINARY...: like `compile`, for the machine's own architecture.
compile_with_pgo() {
  local counts
  "$checkout/tests/setup/packages.sh" redis-benchmark=redis-tools
  rustup --quiet component add llvm-tools
  rust_flag=-Cprofile-generate compile "$host_arch" "$1" annulus-node
  # Reuse the counts of an unchanged node, because new ones would recompile everything.
  counts=$(realpath "$binaries")/$(sha256sum <"$binaries/annulus-node" | cut -c1-16).profdata
  [[ -e $counts ]] || train "$binaries/annulus-node" "$counts"
  rust_flag=-Cprofile-use=$counts compile "$host_arch" "$@"
}

# train NODE OUTPUT: runs the workload on a temporary ring. The nodes write their counts when they exit.
train() (
  say "running the workload for profile-guided optimization"
  port=${PGO_PORT:-18451}
  # The workload must not write to some other server.
  ! redis-cli -p "$port" ping &>/dev/null || die "port $port is in use; set PGO_PORT to the first of three free ports"
  directory=$(mktemp -d)
  LLVM_PROFILE_FILE=$directory/%p.profraw "$1" dev --resp-port "$port" --dir "$directory/data" &>"$directory/log" &
  ring=$!
  trap '[[ -z $ring ]] || kill "$ring" || true; wait; rm -rf "$directory"' EXIT
  deadline=$((SECONDS + 120))
  until [[ $(redis-cli -p "$port" set ready yes 2>&1) == OK ]]; do
    ((SECONDS < deadline)) || die "the ring did not start: $(tail "$directory/log")"
    sleep 1
  done
  workload "$port"
  kill "$ring"
  wait
  ring=
  "$(rustc --print target-libdir)/../bin/llvm-profdata" merge --output "$2" "$directory"/*.profraw
)

# workload PORT: code that this does not execute is optimized for size, so it includes each data type.
workload() {
  local run=(redis-benchmark -p "$1" -c 32 -r 100000 -d 200 --csv) value
  value=$(head -c 150 /dev/urandom | base64 -w0)
  "${run[@]}" -n 80000 -P 16 -t set
  "${run[@]}" -n 300000 -P 16 -t get
  "${run[@]}" -n 30000 -t set,get,incr
  "${run[@]}" -n 5000 -t mset,lpush,rpop,sadd,spop,zadd,zpopmin
  "${run[@]}" -n 20000 HSET hash:__rand_int__ field "$value"
  "${run[@]}" -n 50000 HGETALL hash:__rand_int__
  "${run[@]}" -n 5000 SET session:__rand_int__ "$value" EX 1
  "${run[@]}" -n 5000 XADD stream '*' field "$value"
  "${run[@]}" -n 5000 EVAL 'return redis.call("INCR", KEYS[1])' 1 counter:__rand_int__
  "${run[@]}" -n 5000 JSON.SET document:__rand_int__ '$' "{\"text\": \"$value\", \"numbers\": [1, 2.5, {\"more\": true}]}"
  "${run[@]}" -n 20000 JSON.GET document:__rand_int__
  "${run[@]}" -n 2000 BF.ADD filter __rand_int__
  "${run[@]}" -n 5000 DEL key:__rand_int__
} >/dev/null
