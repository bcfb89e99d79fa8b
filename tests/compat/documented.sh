#!/usr/bin/env bash
# Runs the examples in docs/connect.md verbatim, each as its heading describes. Uses the libraries that run.sh has installed.
#
#   documented.sh [HEADING...]    default: all
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/compat
work=$(mktemp -d)
trap 'rm -rf "$work" "$cache/javascript/documented.mjs"' EXIT

# blocks HEADING DIRECTORY: writes each code block under a heading to a file that is named after its number and language.
blocks() {
  mkdir "$2"
  awk -v heading="$1" -v folder="$2" '
    /^#+ / { sub(/^#+ /, ""); within = $0 == heading; next }
    /^```/ { file = within && !file && length($0) > 3 ? folder "/" ++number "." substr($0, 4) : ""; next }
    file { print > file }' "$here/../../docs/connect.md"
  sed -i "s|/etc/demo-ca/ca.crt|$ANNULUS_CA|; s|/tmp/trust.p12|$work/trust.p12|" "$2"/*
}

# program FILE: prints a complete example. A snippet that only redefines `store` is embedded in the first example of its language.
program() {
  local first
  first=$(echo "$work/first"/*."${1##*.}")
  if [[ $1 == "$first" ]]; then cat "$1"; else grep ^import "$first" || true; cat "$1"; tail -1 "$first"; fi
}

ask() { redis-cli -u "$REDIS_URL" --cacert "$ANNULUS_CA" --no-auth-warning "$@"; }

# Runs a program until it prints its greeting. Some never exit, because they keep their connection open.
greets() {
  ask del greeting >/dev/null
  timeout 60 "$@" &
  local program=$!
  until [[ $(ask get greeting) == hello ]]; do
    kill -0 "$program" 2>/dev/null || { [[ $(ask get greeting) == hello ]] && break; echo "$file does not greet" >&2; exit 1; }
    sleep 0.1
  done
  kill "$program" 2>/dev/null || true
  wait "$program" 2>/dev/null || true
}

run() {
  case ${1##*.} in
    python)
      program "$1" >"$work/try.py"
      greets "$cache/python/bin/python" "$work/try.py"
      ;;
    javascript)
      program "$1" >"$cache/javascript/documented.mjs"
      greets node "$cache/javascript/documented.mjs"
      ;;
    go)
      mkdir -p "$work/go"
      cp "$here/go/go.mod" "$work/go"
      {
        echo 'package main; import ("context"; "crypto/x509"; "os"; "github.com/redis/go-redis/v9"); var _ = x509.NewCertPool; func main() {'
        program "$1"
        echo 'if err != nil { panic(err) } }'
      } >"$work/go/main.go"
      (cd "$work/go" && go mod tidy 2>/dev/null && go build -o "$work/greets" .)
      greets "$work/greets"
      ;;
    java)
      {
        echo 'import io.lettuce.core.*; import io.lettuce.core.cluster.*; import java.io.File; class Try { public static void main(String[] arguments) {'
        program "$1"
        echo '} }'
      } >"$work/Try.java"
      greets java -cp "$cache/java-src/target/dependency/*" "$work/Try.java"
      ;;
    ruby) greets ruby "$1" ;;
    php) greets php "$1" ;;
    *) return 0 ;;
  esac
  echo "documented: $heading, ${1##*.}"
}

(($#)) || set -- 'Connect an application' 'Cluster clients' TLS
blocks 'Connect an application' "$work/first"
for heading; do
  [[ $heading != TLS ]] || export REDIS_URL=${REDIS_URL/redis:/rediss:}
  rm -rf "$work/blocks"
  if [[ $heading == Connect* ]]; then ln -s first "$work/blocks"; else blocks "$heading" "$work/blocks"; fi
  for file in "$(realpath "$work/blocks")"/*; do run "$file"; done
done
[[ $heading == TLS ]] || exit 0
bash -euo pipefail "$work"/blocks/*.sh
cat >"$work/Trust.java" <<'JAVA'
class Trust { public static void main(String[] arguments) {
  if (!redis.clients.jedis.RedisClient.create(System.getenv("REDIS_URL")).get("greeting").equals("hello")) throw new AssertionError();
} }
JAVA
java -Djavax.net.ssl.trustStore="$work/trust.p12" -Djavax.net.ssl.trustStorePassword=changeit \
  -cp "$cache/java-src/target/dependency/*" "$work/Trust.java"
echo "documented: TLS, Jedis"
