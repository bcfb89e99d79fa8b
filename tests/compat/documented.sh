#!/usr/bin/env bash
# Runs the examples in docs/connect.md against the cluster at $REDIS_URL, whose CA certificate is the file $ANNULUS_CA. Each example
# sets the key `greeting` to `hello`. Uses the client libraries that run.sh has installed.
#
#   documented.sh [HEADING...]    runs the examples under these headings; default: all three headings listed below
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/compat
work=$(mktemp -d)
trap 'rm -rf "$work" "$cache/javascript/documented.mjs"' EXIT

# extract_blocks HEADING DIRECTORY: writes each code block under a heading to a file that is named after its number and language.
extract_blocks() {
  mkdir "$2"
  awk -v heading="$1" -v directory="$2" '
    /^#+ / { sub(/^#+ /, ""); within = $0 == heading; next }
    /^```/ { file = within && !file && length($0) > 3 ? directory "/" ++number "." substr($0, 4) : ""; next }
    file { print > file }' "$here/../../docs/connect.md"
  sed -i "s|/etc/demo-ca/ca.crt|$ANNULUS_CA|; s|/tmp/trust.p12|$work/trust.p12|" "$2"/*
}

# complete_program FILE: prints a runnable program for a code block. Blocks under the first heading are complete. Later blocks only
# create the client, so they get the imports and the last line of the first block in their language.
complete_program() {
  local first
  first=$(echo "$work/first"/*."${1##*.}")
  if [[ $1 == "$first" ]]; then cat "$1"; else grep ^import "$first" || true; cat "$1"; tail -1 "$first"; fi
}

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
  case ${1##*.} in
    python)
      complete_program "$1" >"$work/try.py"
      expect_greeting "$cache/python/bin/python" "$work/try.py"
      ;;
    javascript)
      complete_program "$1" >"$cache/javascript/documented.mjs"
      expect_greeting node "$cache/javascript/documented.mjs"
      ;;
    go)
      mkdir -p "$work/go"
      cp "$here/go/go.mod" "$work/go"
      {
        echo 'package main; import ("context"; "crypto/x509"; "os"; "github.com/redis/go-redis/v9"); var _ = x509.NewCertPool; func main() {'
        complete_program "$1"
        echo 'if err != nil { panic(err) } }'
      } >"$work/go/main.go"
      (cd "$work/go" && go mod tidy 2>/dev/null && go build -o "$work/greets" .)
      expect_greeting "$work/greets"
      ;;
    java)
      {
        echo 'import io.lettuce.core.*; import io.lettuce.core.cluster.*; import java.io.File; class Try { public static void main(String[] arguments) {'
        complete_program "$1"
        echo '} }'
      } >"$work/Try.java"
      expect_greeting java -cp "$cache/java-src/target/dependency/*" "$work/Try.java"
      ;;
    ruby) expect_greeting ruby "$1" ;;
    php) expect_greeting php "$1" ;;
    *) return 0 ;;
  esac
  echo "documented: $heading, ${1##*.}"
}

(($#)) || set -- 'Connect an application' 'Cluster clients' TLS
extract_blocks 'Connect an application' "$work/first"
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
class Trust { public static void main(String[] arguments) {
  if (!redis.clients.jedis.RedisClient.create(System.getenv("REDIS_URL")).get("greeting").equals("hello")) throw new AssertionError();
} }
JAVA
java -Djavax.net.ssl.trustStore="$work/trust.p12" -Djavax.net.ssl.trustStorePassword=changeit \
  -cp "$cache/java-src/target/dependency/*" "$work/Trust.java"
echo "documented: TLS, Jedis"
