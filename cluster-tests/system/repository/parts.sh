#!/usr/bin/env bash
# Checks that the parts of `scripts/test.sh --release` together run every step and require every count. Runs no step but `counts`.
. "$(dirname "$0")/../harness.sh"
. scripts/test/tiers.sh

steps_of_parts() {
  local part
  for part in "${parts[@]}"; do part_lines "$part"; done | tr ' ' '\n' | tr -d '&' | sort -u
}

# All step functions and suites, except for `advisories` and the suites that a step of another name calls.
defined_steps() {
  {
    sed -n 's/^run_\([a-z0-9-]*\)().*/\1/p' scripts/test/steps.sh
    basename --suffix=.sh cluster-tests/system/*/*.sh
  } | grep -vxE 'step|advisories|deny|parts|runner|simulate' | sort -u
}

# counts PART: runs the step on the logs in $work. An empty PART is the whole release.
# shellcheck disable=SC2034
counts() (
  . scripts/test/steps.sh
  logs=$work
  release_part=$1
  run_counts
)

verdict() { if counts "$1" > /dev/null; then say passes; else say fails; fi; }

# required PART: prints its minimums, in the form in which tests count.
required() { { counts "$1" || true; } | sed -nE 's/^(.*[^ ]) +[-0-9]+ +([0-9]+)$/count: \1: \2/p'; }

expect "steps that are in no part, or do not exist" "" "$(comm -3 <(defined_steps) <(steps_of_parts))"
expect "the steps of the whole release" "$(steps_of_parts)" "$(all_steps | sort)"
expect "suites with the same name" "" "$(basename --multiple cluster-tests/system/*/*.sh | sort | uniq -d)"

for step in $(all_steps); do : > "$work/$step"; done
for part in "${parts[@]}"; do
  [[ ${tier_3[$part]:-} == *' counts' ]] || continue
  log=$work/${tier_3[$part]%% *}
  minimums=$(required "$part")
  expect "the whole release without $part" fails "$(verdict '')"

  while read -r line; do
    say "${minimums/"$line"/"${line% *} $((${line##* } - 1))"}" > "$log"
    expect "$part with one less than '$line'" fails "$(verdict "$part")"
  done <<< "$minimums"

  printf '%s\n' "$minimums" "count: runs that were not valid: 1" > "$log"
  expect "$part with an invalid run" fails "$(verdict "$part")"

  say "$minimums" > "$log"
  expect "$part with its minimums" passes "$(verdict "$part")"
done
expect "the whole release with the minimums of all parts" passes "$(verdict '')"
