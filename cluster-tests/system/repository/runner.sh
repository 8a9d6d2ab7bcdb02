#!/usr/bin/env bash
# Checks that the runner of scripts/test.sh reports failures, and skips only what has passed with the same files.
. "$(dirname "$0")/../harness.sh"

need git git
git init --quiet "$work/checkout"
cd "$work/checkout"
cat > test.sh <<'END'
set -euo pipefail
. "$1/scripts/lib.sh"
. "$1/scripts/test/runner.sh"
run_step() {
  [[ $1 != panic-bad ]] || printf '%s\n' "thread 'a' panicked at a.rs:1:1:" "the reason" {1..20}
  [[ $1 != *bad ]]
  [[ $1 != edits ]] || echo edited > source
}
run_lines "${@:2}"
END

# verdicts ARGUMENT…: the verdict on each step, and the exit code.
verdicts() {
  local status=0
  CARGO_TARGET_DIR=$work/target bash test.sh "$repository" "$@" > "$work/runner.log" 2>&1 || status=$?
  say "$(grep -oE '^(ok|FAILED|earlier)' "$work/runner.log" | paste -sd ' ') $status"
}

expect "the first run" "ok ok FAILED ok 1" "$(verdicts --resume build 'late& good bad' late)"
expect "a resumed run" "ok earlier FAILED earlier 1" "$(verdicts --resume build 'late& good bad' late)"
expect "the counts of one part" "ok 0" "$(verdicts --resume counts)"
expect "the counts of the next part" "ok 0" "$(verdicts --resume counts)"
expect "a run that does not resume" "ok 0" "$(verdicts good)"
expect "a failure in the background" "ok FAILED 1" "$(verdicts 'bad& good' bad)"
expect "a failed build" "FAILED 1" "$(verdicts build-bad good)"
expect "an early panic" "FAILED 1" "$(verdicts panic-bad)"
expect "its message in the summary" 1 "$(sed -n '/^==> from the output/,$p' "$work/runner.log" | grep -c 'the reason')"
expect "another seed" "ok 0" "$(HODEI_SEED=another verdicts --resume good)"
expect "a step beside an edit" "ok 0" "$(verdicts --resume edits)"
expect "other files" "ok 0" "$(verdicts --resume good)"
rm source
expect "the first files again" "earlier ok 0" "$(verdicts --resume good edits)"
