#!/usr/bin/env bash
# Tests redis-cli against a ring: in standalone and cluster mode, and with RESP2 and RESP3.
# REDIS_URL, ANNULUS_HOST and ANNULUS_PORT must point to a running ring.
set -euo pipefail
cli() { redis-cli -u "$REDIS_URL" --no-auth-warning "$@"; }
assert_equal() { [ "$1" = "$2" ] || { echo "redis-cli: got '$1', wanted '$2'"; exit 1; }; }

# Standalone with RESP2, cluster mode (-c), and RESP3 (-3).
for mode in "" -c -3; do
  cli $mode DEL cli:n cli:s cli:h >/dev/null
  assert_equal "$(cli $mode SET cli:a x)" OK
  assert_equal "$(cli $mode GET cli:a)" x
  # The two replies, 41 and 42, are concatenated.
  assert_equal "$(cli $mode INCRBY cli:n 41)$(cli $mode INCR cli:n)" 4142
  assert_equal "$(cli $mode SADD cli:s a b)" 2
  assert_equal "$(cli $mode HSET cli:h f v)" 1
  assert_equal "$(cli $mode HGET cli:h f)" v
done
for i in $(seq 500); do echo "SET cli:p$i $i"; done | cli --pipe | grep -q "errors: 0, replies: 500"
assert_equal "$(cli --scan --pattern 'cli:p*' | sort -u | wc -l)" 500
cli --cluster check "$ANNULUS_HOST:$ANNULUS_PORT" | grep -q "All 16384 slots covered"
# ANNULUS WHERE reports the replicas of a key.
cli ANNULUS WHERE cli:a | grep -q preference-list
echo "redis-cli: plain, -c, -3, --pipe, --scan, --cluster check"
