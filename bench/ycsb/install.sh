#!/usr/bin/env bash
# Downloads Cassandra and its Java, and builds the YCSB client, for `annulus-bench ycsb`. Prints their directory. Needs Go, Maven and micromamba.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}"
directory=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/ycsb
machine=$(uname -m)

{
  ../../tests/setup/packages.sh "/usr/lib/$machine-linux-gnu/libjemalloc.so.2=libjemalloc2"
  go build -buildvcs=false -o "$directory/client" .
  rm -rf "${directory:?}/lib"
  mvn --quiet --batch-mode dependency:copy-dependencies -Dmachine="${machine/aarch64/aarch_64}" \
    -DincludeScope=runtime -DoutputDirectory="$directory/lib"
  mv "$directory"/lib/jamm-*.jar "$directory/lib/jamm.jar"
  # Cassandra 5.0 does not run on a Java later than 17.
  java_programs=$(../../tests/setup/conda.sh openjdk 17.0.18)
  ln -sf "$java_programs/java" "$directory/lib/java"
} >&2
echo "$directory"
