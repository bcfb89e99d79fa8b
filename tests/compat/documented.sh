#!/usr/bin/env bash
# Runs the examples in docs/connect.md against the cluster at $REDIS_URL, whose CA certificate is the file $ANNULUS_CA. Each example
# sets the key `greeting` to `hello`. Uses the client libraries that run.sh has installed.
#
#   documented.sh [HEADING...]    runs the examples under these headings; default: all three headings listed below
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=examples.sh
source "$here/examples.sh"

redis() { redis-cli -u "$REDIS_URL" --cacert "$ANNULUS_CA" --no-auth-warning "$@"; }

# Runs a command until it has set `greeting`, and then kills it: some examples never exit, because they keep their connection open.
# Fails if the command exits without setting the key.
expect_greeting() {
  redis del greeting >/dev/null
  timeout 60 "$@" &
  local pid=$!
  until [[ $(redis get greeting) == hello ]]; do
    kill -0 "$pid" 2>/dev/null || { [[ $(redis get greeting) == hello ]] && break; echo "$file does not greet" >&2; exit 1; }
    sleep 0.1
  done
  kill "$pid" 2>/dev/null || true
  wait "$pid" 2>/dev/null || true
}

run_example() {
  [[ ${1##*.} != @(sh|yaml) ]] || return 0
  complete_program "$1" >"$work/statements"
  build_program "${1##*.}" <"$work/statements"
  expect_greeting "${program[@]}"
  echo "documented: $heading, ${1##*.}"
}

(($#)) || set -- 'Connect an application' 'Cluster clients' TLS
for heading; do
  [[ $heading != TLS ]] || export REDIS_URL=${REDIS_URL/redis:/rediss:}
  rm -rf "$work/blocks"
  if [[ $heading == Connect* ]]; then ln -s first "$work/blocks"; else extract_blocks "$heading" "$work/blocks"; fi
  for file in "$(realpath "$work/blocks")"/*; do run_example "$file"; done
done
[[ $heading == TLS ]] || exit 0
# The shell block under the TLS heading creates a Java trust store. Check that Jedis can connect with it.
bash -euo pipefail "$work"/blocks/*.sh
cat >"$work/Trust.java" <<'JAVA'
void main() {
  if (!redis.clients.jedis.RedisClient.create(System.getenv("REDIS_URL")).get("greeting").equals("hello")) throw new AssertionError();
}
JAVA
java -Djavax.net.ssl.trustStore="$work/trust.p12" -Djavax.net.ssl.trustStorePassword=changeit \
  -cp "$cache/java-src/target/dependency/*" "$work/Trust.java"
echo "documented: TLS, Jedis"
