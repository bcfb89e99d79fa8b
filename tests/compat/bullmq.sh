#!/usr/bin/env bash
# Runs BullMQ's own tests twice against a three-node ring. The first run uses the key prefix {bull}, a hash tag that puts all keys
# into one hash slot. The second run uses the default prefix, bull. Each test must pass in both runs, unless suites/bullmq.txt lists it.
#
#   bullmq.sh install             fetches the tests from BULLMQ_REPOSITORY, and installs their dependencies
#   bullmq.sh [FILE...]           runs all test files, or the given ones, against the binary ANNULUS_NODE
set -euo pipefail
source=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/compat/bullmq
version=v6.2.0

if [ "${1:-}" = install ]; then
  [ -e "$source/installed-$version" ] && exit
  rm -rf "$source"
  git -c advice.detachedHead=false clone -q --depth 1 --branch "$version" "${BULLMQ_REPOSITORY:-https://github.com/taskforcesh/bullmq}" "$source"
  cd "$source"
  # Skip the tools for BullMQ's documentation and releases.
  node -e 'const all = require("./package.json");
    const needed = /^(@types\/node|fast-glob|glob|ioredis|minimatch|moment|pg|progress|redis|rrule|sinon|ts-node|typescript|vitest)$/;
    all.devDependencies = Object.fromEntries(Object.entries(all.devDependencies).filter(([name]) => needed.test(name)));
    require("fs").writeFileSync("package.json", JSON.stringify(all));'
  npm install --no-audit --no-fund --ignore-scripts --legacy-peer-deps
  TS_NODE_TRANSPILE_ONLY=true npm run generate:raw:scripts
  npm run transform:commands
  npx tsc -p tsconfig-cjs.json --noCheck
  exec touch "installed-$version"
fi

# Internal subcommand, which `run` below invokes: bullmq.sh ring PREFIX NAME [VITEST_ARGUMENT...]
# Runs the tests with the key prefix PREFIX against a new ring, and writes the results to NAME.json and NAME.log.
if [ "${1:-}" = ring ]; then
  ip link set lo up
  work=$(mktemp -d)
  "$ANNULUS_NODE" dev --nodes 3 --resp-port 6379 --dir "$work/ring" >"$work/ring.log" 2>&1 &
  ring_pid=$!
  trap 'kill "$ring_pid" 2>/dev/null || true; wait "$ring_pid" || true; rm -rf "$work"' EXIT
  until grep -qs '^ready' "$work/ring.log"; do
    kill -0 "$ring_pid" 2>/dev/null || { cat "$work/ring.log" >&2; exit 1; }
    sleep 0.1
  done
  cd "$source"
  rm -f "$3.json"
  # Many tests depend on timing, so each gets three tries.
  BULLMQ_TEST_PREFIX=$2 REDIS_HOST=127.0.0.1 npx vitest run --no-file-parallelism --retry 2 --reporter verbose --reporter json \
    --outputFile "$3.json" "${@:4}" >"$3.log" 2>&1 || true
  exit
fi

# run PREFIX NAME [VITEST_ARGUMENT...]: runs the `ring` subcommand in a new network namespace, because some tests hard-code port 6379.
run() { unshare --map-root-user --net "$0" ring "$@"; }

# names STATUS NAME...: prints the tests whose status matches the pattern STATUS in any of the named runs.
names() {
  (cd "$source" && node -e 'for (const name of process.argv.slice(2))
    for (const test of require("./" + name + ".json").testResults.flatMap((file) => file.assertionResults))
      if (test.status.match(process.argv[1])) console.log(test.fullName);' "$@") | sort -u
}

# check PREFIX NAME [FILE...]: reports the required tests that have not passed in the run NAME.
check() {
  local passed missing
  passed=$(names passed "$2")
  missing=$(comm -23 <(echo "$required") <(echo "$passed"))
  # Rerun them first. They may have been delayed by requests that an earlier, timed-out test left in flight.
  if [ -n "$missing" ]; then
    # shellcheck disable=SC2001,SC2016 # sed escapes the characters that are special in a regular expression.
    run "$1" "$2-again" "${@:3}" -t "$(sed 's/[][\.*+?^$(){}|]/\\&/g' <<<"$missing" | paste -sd '|')"
    passed=$(names passed "$2" "$2-again")
    missing=$(comm -23 <(echo "$required") <(echo "$passed"))
  fi
  echo "bullmq: $(grep -c . <<<"$passed") tests passed with the prefix $1; see $source/$2*.log"
  [ -z "$missing" ] || { printf 'These fail:\n%s\n' "$missing" && result=1; }
}

run '{bull}' tagged "$@"
run bull default "$@"
required=$(names 'passed|failed' tagged default | grep -vxFf <(sed -n 's/^~ //p' "$(dirname "$0")/suites/bullmq.txt")) ||
  { echo "bullmq: no test has run; see $source/*.log" >&2 && exit 1; }
result=0
check '{bull}' tagged "$@"
check bull default "$@"
exit "$result"
