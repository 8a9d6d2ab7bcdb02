#!/usr/bin/env bash
# Enables one deliberate bug after the other, and checks that a test catches each.
#
#   cluster-tests/system/reliability/mutants.sh [NAME…]             all of cluster-tests/mutants.txt, or these; as root, since some tests need it
#   cluster-tests/system/reliability/mutants.sh --runs [NAME…]      all of cluster-tests/mutants-in-runs.txt, or these: in whole runs under faults
#
# The product and its tests are built once. Each test has to pass without a bug, and to fail with
# the bug that it is to catch. A test that hangs catches nothing. Ends with a table and a count; exits non-zero unless all are caught.
. "$(dirname "$0")/../harness.sh"

# There have to be at least so many bugs.
least=25
# No test takes longer, not even one that a bug has made to hang.
test_timeout=300
list=$PWD/cluster-tests/mutants.txt

(($# > 0)) || need_root "because some of the tests do"

# in_soak BUGS CHECKER ARGUMENT…: prints the verdict.
in_soak() {
  # With small logs, so that snapshots are taken and installed.
  local run=("$target/checked/soak" --small-logs --keep "$work/run" --until-violation "$2" "${@:3}")
  FAILPOINTS=$1 "${run[@]}" > "$work/output" 2>&1 || true
  if ! grep -qE "^$2 .* INVALID " "$work/output"; then
    say MISSED
  elif { [[ $2 == liveness ]] || grep -q 'INVALID: L9' "$work/output"; } && ! "${run[@]}" > /dev/null 2>&1; then
    say unclear # It is not valid without the bug, either: this machine is too slow for it.
  else
    say caught
  fi
  rm -rf "${work:?}/run"
}

# in_simulation BUGS CHECKER ARGUMENT…: prints the verdict.
in_simulation() {
  local run=(cluster-tests/system/reliability/simulate.sh --until-violation "$2" "${@:3}") seed
  FAILPOINTS=$1 "${run[@]}" --seeds 1000 --until-failure > "$work/output" 2>&1 || true
  seed=$(awk -v checker="$2" '$1 == "seed" { seed = $2 + 0 } $1 == checker && / INVALID / { print seed; exit }' "$work/output")
  if [[ -z $seed ]]; then
    say MISSED
  elif ! "${run[@]}" --seed "$seed" > /dev/null 2>&1; then
    say unclear # It is not valid without the bug, either.
  else
    say caught
  fi
}

# runs [NAME…]: the checker that is named must find a violation in the run, whatever others find.
runs() {
  local bug checker command words judge verdict caught=0 total=0 begun
  printf '%-30s %-12s %-8s %5s  %s\n' bug checker verdict s 'all that is not valid'
  while IFS='|' read -r bug checker command; do
    read -r bug checker command <<< "$bug $checker $command"
    [[ -z $bug || $bug == '#'* ]] && continue
    [[ $# == 0 || " $* " == *" $bug "* ]] || continue
    total=$((total + 1)) begun=$SECONDS
    read -ra words <<< "$command"
    if [[ ${words[0]} == soak ]]; then judge=in_soak; else judge=in_simulation; fi
    verdict=$("$judge" "bug::${bug//+/=return;bug::}=return" "$checker" "${words[@]:1}" < /dev/null)
    [[ $verdict != caught ]] || caught=$((caught + 1))
    printf '%-30s %-12s %-8s %5d  %s\n' "$bug" "$checker" "$verdict" $((SECONDS - begun)) \
      "$(sed -n 's/^ *\([a-z]*\) .* INVALID .*/\1/p' "$work/output" | sort -u | paste -sd ' ')"
  done < "$PWD/cluster-tests/mutants-in-runs.txt"
  [[ $total -gt 0 ]] || die "no such bug in cluster-tests/mutants-in-runs.txt: $*"
  say "count: deliberate bugs caught in runs: $caught"
  say "$caught of $total deliberate bugs caught in runs"
  [[ $caught == "$total" ]] || die "the suite must catch all of them"
}

say "building"
if [[ ${1-} == --runs ]]; then
  shift
  build_soak
  runs "$@"
  exit
fi

build_workspace
cargo test --workspace --no-run --locked --message-format json > "$work/built.json"

# DIRECTORY KIND NAME EXECUTABLE of each test binary.
sed -n 's|.*"manifest_path":"'"$PWD"'/\([^"]*\)/Cargo.toml","target":{"kind":\["\([a-z]*\)"\].*"name":"\([^"]*\)","src_path".*"profile":{[^}]*"test":true}.*"executable":"\([^"]*\)".*|\1 \2 \3 \4|p' \
  "$work/built.json" > "$work/executables"

# executable DIRECTORY:TARGET
executable() {
  awk -v dir="${1%%:*}" -v of="${1#*:}" \
    '$1 == dir && ($2 == of || ($2 == "test" && $3 == of)) { print $4; exit }' "$work/executables"
}

# run TESTS FILTER: runs them as the gate does. The exit code is 124 after a timeout.
run() {
  local program
  program=$(executable "$1")
  [[ -n $program ]] || die "there are no tests $1"
  (cd "${1%%:*}" && HODEI_SAMPLE=1 PROPTEST_RNG_SEED=1 PROPTEST_DISABLE_FAILURE_PERSISTENCE=true CARGO_MANIFEST_DIR=$PWD \
    timeout "$test_timeout" "$program" "$2" --include-ignored --test-threads 2) > "$work/output" 2>&1
}

# The names of the tests that failed, as far as there is room.
culprits() {
  sed 's/\x1b\[[0-9;]*m//g' "$work/output" |
    sed -n 's/^test \(.*\) \.\.\. FAILED$/\1/p; s|^.*/scripts/\([a-z_]*\): Err.*|\1|p' | head -n 2 | paste -sd ' '
}

declare -A passes
caught=0 total=0
printf '%-30s %-9s %-8s %5s  %s\n' bug layer verdict s 'noticed by'
while IFS='|' read -r bug layer tests filter _; do
  read -r bug layer tests filter <<< "$bug $layer $tests $filter"
  [[ -z $bug || $bug == '#'* ]] && continue
  [[ $# == 0 || " $* " == *" $bug "* ]] || continue
  if [[ -z ${passes[$tests $filter]:-} ]]; then
    run "$tests" "$filter" || { cat "$work/output"; die "$tests $filter does not pass without a bug"; }
    grep -q '^test result: ok. [1-9]' "$work/output" || die "$tests $filter: there is no such test"
    passes[$tests $filter]=yes
  fi
  total=$((total + 1)) begun=$SECONDS status=0
  FAILPOINTS="bug::$bug=return" run "$tests" "$filter" || status=$?
  case $status in
    0) verdict=MISSED ;;
    101) verdict=caught caught=$((caught + 1)) ;;
    124) verdict=TIMEOUT ;;
    *) verdict=CRASHED ;;
  esac
  printf '%-30s %-9s %-8s %5d  %s\n' "$bug" "$layer" "$verdict" $((SECONDS - begun)) "$tests $(culprits)"
done < "$list"
[[ $total -gt 0 ]] || die "no such bug in cluster-tests/mutants.txt: $*"
say "count: deliberate bugs caught: $caught"
say "$caught of $total deliberate bugs caught"
[[ $caught == "$total" ]] || die "the tests must catch all of them"
[[ $# -gt 0 || $total -ge $least ]] || die "expected at least $least deliberate bugs"
