# shellcheck shell=bash disable=SC2154
# Runs the commands of a provider's page; sourced after harness.sh, never executed.

# manual_block PAGE N: prints the page's n-th block of code.
manual_block() {
  awk -v wanted="$2" '/^```/ { inside = ($0 != "```" && ++count == wanted); next } inside' "$repository/docs/$1.md"
}

# follow_manual PAGE N [SED_OPTION…]: runs the `hodei-node` commands of that block through `hodei`. Each must succeed.
# A custom provider also gets the words of $manual_config, which lead it to the suite's platform.
follow_manual() {
  local commands
  commands=$(manual_block "$1" "$2" | awk '/^[^ ]/ { is_ours = /^hodei-node / } is_ours' | sed "${@:3}" -e 's/^hodei-node /manual_command /')
  [[ -n $commands ]] || die "block $2 of docs/$1.md has no command of hodei-node"
  eval "$commands"
}

manual_command() {
  local word words=()
  for word; do
    if [[ $word == config=* ]]; then words+=("$word $manual_config" --set address=127.0.0.1); else words+=("$word"); fi
  done
  hodei "${words[@]}" < /dev/null && ((++checks)) || die "the manual's command has failed: hodei-node $*"
}
