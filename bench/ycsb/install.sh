#!/usr/bin/env bash
# Downloads Cassandra and builds the YCSB client, for `annulus-bench ycsb`. Prints their directory. Needs Go and Java 17.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}"
directory=${XDG_CACHE_HOME:-$HOME/.cache}/annulus/ycsb
machine=$(uname -m)

{
  ../../tests/setup/packages.sh mvn=maven "/usr/lib/$machine-linux-gnu/libjemalloc.so.2=libjemalloc2"
  [[ $(java --version) == *' 17.'* ]] || {
    echo 'Cassandra 5.0 needs Java 17 on the PATH'
    exit 1
  }
  go build -buildvcs=false -o "$directory/client" .
  rm -rf "${directory:?}/lib"
  mvn --quiet --batch-mode dependency:copy-dependencies -Dmachine="${machine/aarch64/aarch_64}" \
    -DincludeScope=runtime -DoutputDirectory="$directory/lib"
  mv "$directory"/lib/jamm-*.jar "$directory/lib/jamm.jar"
} >&2
echo "$directory"
