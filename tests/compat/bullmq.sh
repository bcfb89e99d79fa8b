#!/usr/bin/env bash
# BullMQ's own tests against a ring of three nodes: with the prefix {bull}, which puts all keys into one hash slot, and with the default
# prefix. Fails if a test passes only with {bull}.
#
#   bullmq.sh install             fetches the tests from BULLMQ_REPOSITORY, and installs what they need
#   bullmq.sh [FILE...]           runs all, or some such as tests/flow.test.ts, against the program ANNULUS_NODE
set -euo pipefail
source=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/compat/bullmq
version=v6.2.0

if [ "${1:-}" = install ]; then
  [ -e "$source/installed-$version" ] && exit
  rm -rf "$source"
  git -c advice.detachedHead=false clone -q --depth 1 --branch "$version" "${BULLMQ_REPOSITORY:-https://github.com/taskforcesh/bullmq}" "$source"
  cd "$source"
  # Without the tools for its documentation and releases.
  node -e 'const all = require("./package.json");
    const needed = /^(@types\/node|fast-glob|glob|ioredis|minimatch|moment|pg|progress|redis|rrule|sinon|ts-node|typescript|vitest)$/;
    all.devDependencies = Object.fromEntries(Object.entries(all.devDependencies).filter(([name]) => needed.test(name)));
    require("fs").writeFileSync("package.json", JSON.stringify(all));'
  npm install --no-audit --no-fund --ignore-scripts --legacy-peer-deps
  TS_NODE_TRANSPILE_ONLY=true npm run generate:raw:scripts
  npm run transform:commands
  exec touch "installed-$version"
fi

# Some tests connect to port 6379 whatever they are told, so they get a network of their own.
if [ -z "${IN_NAMESPACE:-}" ]; then IN_NAMESPACE=1 exec unshare --map-root-user --net "$0" "$@"; fi
ip link set lo up
work=$(mktemp -d)
"$ANNULUS_NODE" dev --nodes 3 --resp-port 6379 --dir "$work/ring" >"$work/ring.log" 2>&1 &
ring=$!
trap 'kill "$ring" 2>/dev/null || true; wait "$ring" || true; rm -rf "$work"' EXIT
until grep -qs '^ready' "$work/ring.log"; do
  kill -0 "$ring" 2>/dev/null || { cat "$work/ring.log" >&2; exit 1; }
  sleep 0.1
done

cd "$source"
rm -f tagged.json default.json
# Many tests depend on timing, so each gets three tries.
run() {
  BULLMQ_TEST_PREFIX=$1 REDIS_HOST=127.0.0.1 npx vitest run --no-file-parallelism --retry 2 --reporter verbose --reporter json \
    --outputFile "$2.json" "${@:3}" >"$2.log" 2>&1 || true
}
run '{bull}' tagged "$@"
run bull default "$@"
# shellcheck disable=SC2016 # The template strings are JavaScript's.
node -e 'const passed = (name) => {
    const report = require(`./${name}.json`);
    console.log(`bullmq, ${name} prefix: ${report.numPassedTests} passed, ${report.numFailedTests} failed; see ${process.cwd()}/${name}.log`);
    const tests = report.testResults.flatMap((file) => file.assertionResults);
    return new Set(tests.filter((test) => test.status === "passed").map((test) => test.fullName));
  };
  const [tagged, plain] = ["tagged", "default"].map(passed);
  const missing = [...tagged].filter((test) => !plain.has(test));
  missing.forEach((test) => console.log(`passes only with {bull}: ${test}`));
  process.exit(missing.length > 0 || tagged.size === 0 ? 1 : 0);'
