# shellcheck shell=bash
# Executes the console blocks of the manual, and compares their output with the samples that the manual shows.

# blocks_in LANGUAGE: prints the contents of the code blocks in that language, from the page on standard input.
blocks_in() { awk -v language="$1" '/^```/ { inside = $0 == "```" language; next } inside'; }

# console_of FILE END: prints the console blocks of a page, up to the first line that matches END.
console_of() { sed "/$2/q" "$1" | blocks_in console; }

# Executes the commands of a console block, and prints each with its output.
replay() {
  local line
  while read -r line; do
    [[ $line == '$ '* ]] || continue
    echo "$line"
    eval "${line#$ }" </dev/null
  done
}

# Executes a console block, and checks that it prints what the block shows. `…` stands for any text.
prints_as_shown() {
  local printed pattern
  printed=$(replay <<<"$1")
  pattern=$(sed 's/[][\\*?()|@!+]/\\&/g; s/…/*/g' <<<"$1")
  # shellcheck disable=SC2053 # a pattern
  [[ $printed == $pattern ]] || diff <(echo "$1") <(echo "$printed")
}
