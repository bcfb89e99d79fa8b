#!/usr/bin/env bash
# Tests a node's web UI, the ring page, in a real browser: idle, while data moves, and with a node down. The page must show each
# state at three window widths. SHOTS=DIR saves light and dark screenshots in DIR.
set -euo pipefail
cd "${BASH_SOURCE[0]%/*}/.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/annulus/target}
node=$CARGO_TARGET_DIR/debug/annulus-node
# Installs the Debian package if the command is missing.
tests/packages.sh chromium=chromium
scratch=$(mktemp -d)
resp_port=21801
http_port=$((resp_port + 3000))
"$node" dev --nodes 3 --max-bytes-per-second 250000 --resp-port "$resp_port" --dir "$scratch/ring" --sample-load >"$scratch/log" 2>&1 &
ring_pid=$!
trap 'kill "$ring_pid" 2>/dev/null || true; wait "$ring_pid" || true; rm -rf "$scratch"' EXIT

# Chromium runs as root only without its sandbox. That is safe here, because the page is local.
browser=(chromium --headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-sync
  --disable-component-update --user-data-dir="$scratch/browser")
((EUID)) || browser+=(--no-sandbox)

# expect NAME TEXT...: checks that the page contains every TEXT at each width, with up to ten attempts for each width. NAME labels
# messages and screenshots. Leaves the page's markup in $page.
expect() {
  local name=$1 width text missing
  shift
  for width in 400 900 1400; do
    for _ in {1..10}; do
      page=$("${browser[@]}" --window-size="$width,900" --virtual-time-budget=2500 --dump-dom \
        "http://127.0.0.1:$http_port/ui" 2>"$scratch/browser.log") || true
      # Remove the script at the end of the page, because its source contains the texts of all states.
      page=${page%%<script*}
      missing=
      for text; do [[ $page == *"$text"* ]] || missing=$text; done
      [[ $missing ]] || break
      sleep 1
    done
    [[ -z $missing ]] || { echo "the page $name, $width wide, does not say \"$missing\": $page" >&2 && exit 1; }
    [[ -z ${SHOTS-} ]] || for scheme in light dark; do
      mkdir -p "$SHOTS"
      "${browser[@]}" --window-size="$width,900" --virtual-time-budget=2500 --hide-scrollbars \
        --blink-settings="preferredColorScheme=$([[ $scheme == dark ]] && echo 0 || echo 1)" \
        --screenshot="$SHOTS/$name-$width-$scheme.png" "http://127.0.0.1:$http_port/ui" 2>>"$scratch/browser.log"
    done
  done
  echo "the page $name is correct"
}

# Wait until --sample-load has written its 20,000 keys. It then prints "Try in another terminal".
timeout 120 sh -c "until grep -q 'Try in another' '$scratch/log'; do sleep 0.5; done"
expect at-rest "Healthy" "node-2" "20,000" "3 copies of each key"
[[ $page != *"Moving data"* && $page != *"is unreachable"* ]] || { echo "the page at-rest has other headlines: $page" >&2 && exit 1; }
"$node" dev scale 5 --dir "$scratch/ring" >/dev/null &
expect moving "Moving data" "node-4" 'class="flow"'
wait $!
last_node_pid=$("$node" dev status --json --dir "$scratch/ring" | sed -n 's/.*"pid": *\([0-9]*\).*/\1/p' | tail -n 1)
kill -STOP "$last_node_pid"
expect with-a-node-down "is unreachable"
kill -CONT "$last_node_pid"
