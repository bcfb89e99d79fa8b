# shellcheck shell=bash
# The record of a run. For attempt N of a part, the directory $records has its output in PART.N.log, and its outcome and seconds in
# PART.N.outcome. The outcome is passed, failed, interrupted, or discarded if the checkout changed meanwhile.

# Prints the commit that is checked out, or nothing if there are uncommitted changes.
clean_commit() {
  local changes
  if changes=$(git status --porcelain 2>/dev/null) && [[ -z $changes ]]; then git rev-parse HEAD; fi
}

# attempts_of PART: prints the number of attempts.
attempts_of() {
  local count=0
  while [[ -e $records/$1.$((count + 1)).outcome ]]; do count=$((count + 1)); done
  echo "$count"
}

has_passed() { grep -qs '^passed ' "$records/$1.$(attempts_of "$1").outcome"; }

last_log_of() { echo "$records/$1.$(attempts_of "$1").log"; }

# attempt PART: runs a make target, and records the result. If $commit is set, a pass counts only for that commit.
attempt() {
  local name started=$SECONDS outcome=passed
  name=$records/$1.$(($(attempts_of "$1") + 1))
  # This remains if the run is killed.
  echo 'interrupted 0' >"$name.outcome"
  [[ -z $commit || $(clean_commit) == "$commit" ]] || outcome=discarded
  make --no-print-directory "$1" 2>&1 | tee "$name.log" || outcome=failed
  [[ -z $commit || $(clean_commit) == "$commit" ]] || outcome=discarded
  echo "$outcome $((SECONDS - started))" >"$name.outcome"
}

# report PART...: prints each part's last attempt, slowest first, and then all earlier attempts.
report() {
  local part number outcome seconds
  for part; do
    read -r outcome seconds <"$records/$part.$(attempts_of "$part").outcome"
    printf '%6d s  make %s: %s\n' "$seconds" "$part" "$outcome"
  done | sort -rn
  for part; do
    for ((number = 1; number < $(attempts_of "$part"); number++)); do
      read -r outcome seconds <"$records/$part.$number.outcome"
      printf 'EARLIER: attempt %d of make %s: %s (%s)\n' "$number" "$part" "$outcome" "$records/$part.$number.log"
    done
  done
}
