# shellcheck shell=bash
# Turns the examples in docs/connect.md into programs, with the client libraries that run.sh has installed. The caller defines `here`.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/compat${NEWEST:+-newest}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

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

# build_program LANGUAGE: builds the statements on standard input, and sets the array `program` to the command that runs them.
build_program() {
  local directory
  directory=$(mktemp -d -p "$work")
  case $1 in
    python) program=("$cache/python/bin/python" -u "$directory/try.py") ;;
    javascript)
      ln -s "$cache/javascript/node_modules" "$directory"
      program=(node "$directory/try.mjs")
      ;;
    go)
      cp "$cache"/go-src/go.{mod,sum} "$directory"
      printf '%s\n' 'package main; import ("context"; "crypto/x509"; "fmt"; "os"; "time"; "github.com/redis/go-redis/v9")' \
        'var _, _, _ = x509.NewCertPool, fmt.Sprint, time.Now; func main() {' "$(cat)" 'if err != nil { panic(err) } }' >"$directory/main.go"
      go build -C "$directory" -o try .
      program=("$directory/try")
      return
      ;;
    java)
      printf '%s\n' 'import io.lettuce.core.*; import io.lettuce.core.cluster.*;' \
        'void main() throws Exception {' "$(cat)" '}' >"$directory/Try.java"
      program=(java -cp "$cache/java-src/target/dependency/*" "$directory/Try.java")
      return
      ;;
    *) program=("$1" "$directory/try") ;;
  esac
  cat >"${program[-1]}"
}

extract_blocks 'Connect an application' "$work/first"
