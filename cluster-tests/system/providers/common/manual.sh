# shellcheck shell=bash disable=SC2154
# Runs the commands of a provider's page; sourced after harness.sh, never executed.

# manual_block PAGE[#HEADING] N: prints the n-th block of code of the page, counted from the heading if there is one.
manual_block() {
  local start=1
  [[ $1 != *#* ]] || start="/^## ${1#*#}\$/"
  sed -n "$start,\$p" "$repository/docs/${1%#*}.md" |
    awk -v wanted="$2" '/^```/ { inside = ($0 != "```" && ++count == wanted); next } inside'
}

# follow_manual PAGE N [SED_OPTION…]: runs the `hodei-node` commands of that block through `hodei`. Each must succeed.
# A custom provider also gets the words of $manual_config, which lead it to the suite's platform.
follow_manual() {
  local commands
  commands=$(manual_block "$1" "$2" | awk '/^[^ ]/ { is_ours = /^hodei-node / } is_ours' | sed "${@:3}" -e 's/^hodei-node /manual_command /')
  [[ -n $commands ]] || die "block $2 of the page $1 has no command of hodei-node"
  eval "$commands"
}

manual_command() {
  local word words=()
  for word; do
    if [[ $word == config=* ]]; then words+=("$word $manual_config" --set address=127.0.0.1); else words+=("$word"); fi
  done
  hodei "${words[@]}" < /dev/null && ((++checks)) || die "the manual's command has failed: hodei-node $*"
}
