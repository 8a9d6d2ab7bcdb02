# shellcheck shell=bash
# Runs steps side by side, reports them, and remembers which have passed. Sourced by scripts/test.sh, which provides `run_step`.
#
# $logs is a directory for one state of the checkout. It has the output of each step as STEP, and STEP.passed if that step has passed.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
report=() failed_steps=()
declare -A pids=() is_idle=()

# A hash of what the result of a step depends on: files that Git does not ignore, settings of tests, and the compiler.
# Without Git it is random, so nothing resumes.
fingerprint() {
  {
    git ls-files -z --cached --others --exclude-standard 2> /dev/null | sort -zu | { xargs -0r sha256sum 2> /dev/null || true; } ||
      cat /proc/sys/kernel/random/uuid
    env | grep -E '^(HODEI_|PROPTEST_|FAILPOINTS)' | sort || true
    rustc --version
  } | sha256sum | cut -c 1-12
}

# Nodes and agents flush all that they write. In memory, a slow disk does not decide how long the tests take.
use_scratch_directory() {
  local parent=${TMPDIR:-/tmp} gibibytes
  gibibytes=$(df --output=avail -B1G /dev/shm 2> /dev/null | tail -n 1) || true
  if ((${gibibytes:-0} >= 8)) && ! grep -q ' /dev/shm .*noexec' /proc/mounts; then parent=/dev/shm; fi
  scratch=$(mktemp -d "$parent/hodei.XXXXXX")
  chmod 1777 "$scratch"
  export TMPDIR=$scratch
}

clean_up() {
  local group
  for group in $(jobs -p); do kill -- "-$group" 2> /dev/null || true; done
  if ((${#failed_steps[@]} == 0)); then
    rm -rf "$scratch"
  else
    rmdir "$scratch" 2> /dev/null || say "the files of failed tests are in $scratch"
  fi
}

# Builds and installations always run, because other commands may have changed what they leave. So does `counts`, which
# checks other counts in each part of a release.
can_skip() { [[ $resumes == yes && $1 != build* && $1 != packages && $1 != counts && -e $logs/$1.passed ]]; }

# begin STEP: runs it in the background, unless it has begun or can be skipped.
begin() {
  if [[ -n ${pids[$1]:-} ]] || can_skip "$1"; then return; fi
  rm -f "$logs/$1".{passed,seconds}
  : > "$logs/$1"
  (
    set +em
    start=$SECONDS
    (set -e && run_step "$1") < /dev/null >> "$logs/$1" 2>&1
    status=$?
    say $((SECONDS - start)) > "$logs/$1.seconds"
    # If a file was edited meanwhile, the step may have tested other files than those that $logs stands for.
    if [[ $status == 0 && $(fingerprint) == "${logs##*/}" ]]; then touch "$logs/$1.passed"; fi
    exit "$status"
  ) &
  pids[$1]=$!
}

# set_niceness STEP NICENESS: does nothing if the step does not run.
set_niceness() { [[ -z ${pids[$1]:-} ]] || renice --priority "$2" --pgrp "${pids[$1]}" &> /dev/null || true; }

# counts LOG: the closing lines of the test runners. Those of `cargo test`, one for each program, are added up.
counts() {
  sed 's/\x1b\[[0-9;]*m//g; s/^ *//' "$1" | awk '
    /^test result:/ { passed += $4; failed += $6; skipped += $8; programs++ }
    /^(Summary|seed: |ℹ (pass|fail) |[0-9]+ (passed|failed))/ { lines = lines (lines ? "; " : "") $0 }
    END { print lines ? lines : programs ? passed " passed, " failed " failed, " skipped " skipped" : "" }'
}

# excerpt LOG: the first panics and the end. Other test programs run after a failed one, so the end alone may not say what failed.
excerpt() {
  grep --text --max-count=3 --after-context=3 ' panicked at ' "$1" || true
  say ...
  tail -n 10 "$1"
}

# finish STEP: shows its output as it comes, and adds its line to the report.
finish() {
  local step=$1 verdict=earlier
  if [[ -n ${pids[$step]:-} ]]; then
    # On a busy machine no core is ever idle.
    [[ -z ${is_idle[$step]:-} ]] || set_niceness "$step" "$(nice)"
    printf '\n==> %s\n' "$step"
    tail -n +1 --follow --sleep-interval=0.2 --pid="${pids[$step]}" "$logs/$step" &
    wait $!
    verdict=ok
    wait "${pids[$step]}" || verdict=FAILED failed_steps+=("$step")
  fi
  report+=("$(printf '%-7s %-15s %4d s  %s' "$verdict" "$step" "$(< "$logs/$step.seconds")" "$(counts "$logs/$step")")")
}

run_line() {
  local step
  for step; do
    begin "${step%&}"
    if [[ $step == *'&' ]]; then
      is_idle[${step%&}]=yes
      set_niceness "${step%&}" 19
    fi
  done
  for step; do [[ $step == *'&' ]] || finish "$step"; done
}

# run_lines [--resume] LINE…
run_lines() {
  local line step resumes=no
  if [[ $1 == --resume ]]; then
    resumes=yes
    shift
  fi
  logs=$target/steps/$(fingerprint)
  mkdir -p "$logs"
  use_scratch_directory
  # Each step has a process group of its own, which ends with this script.
  set -m
  trap clean_up EXIT
  trap 'exit 130' INT TERM

  for line; do
    # shellcheck disable=SC2086
    run_line $line
    [[ " ${failed_steps[*]}" != *" build"* ]] || break
  done

  printf '\n'
  for step in "${failed_steps[@]}"; do printf '==> from the output of %s\n%s\n\n' "$step" "$(excerpt "$logs/$step")"; done
  printf '%s\n' "${report[@]}"
  ((${#failed_steps[@]} == 0)) || die "not everything passed; the output of each step is in $logs"
  say "all passed in $((SECONDS / 60)) min $((SECONDS % 60)) s on $(nproc) cores"
}
