#!/usr/bin/env bash
# Every test of the workspace: formatting, lints, documentation, unit tests, storage under faults, clusters of real processes,
# the dashboard, the Python package, the systemd units, the Compose file, the quickstart, the examples and the release files. Ends
# with the runners' closing lines and one line per step.
#
# usage: scripts/test.sh [STEP…]      for example: scripts/test.sh tests api; without a step, all of them
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

# These begin first, and run whenever a core would be idle.
readonly lints="clippy docs"
# In this order. Those of one line run side by side. The dashboard's tests measure times, so nothing runs beside them.
readonly order=(
  "format scripts"
  "packages build"
  "tests"
  "agent units doctests monitoring api quickstart examples release runbooks"
  "compose python"
  "$lints"
  "page"
)

run_format() { cargo fmt --all --check; }

run_scripts() {
  local script
  for script in scripts/*.sh .ci/run; do bash -n "$script" || return 1; done
  need shellcheck shellcheck
  shellcheck --severity=warning -x scripts/*.sh scripts/{ec2,slurm}-test/*.sh .ci/run node/providers/src/custom/bootstrap.sh deploy/alerts/webhook docs/examples/snakemake/profile/*.sh
}

# What the tests start: engines, registries, disks, networks, browsers.
run_packages() {
  need_all mkfs.ext4:e2fsprogs mount:mount unshare:util-linux ip:iproute2 :libfaketime :busybox-static curl:curl wget:wget jq:jq pgrep:procps \
    dockerd:docker.io docker-registry:docker-registry nginx:nginx openssl:openssl prometheus:prometheus \
    :python3-venv git:git make:make docker-compose:docker-compose strip:binutils dpkg-shlibdeps:dpkg-dev systemd-analyze:systemd \
    "${HODEI_CHROMIUM:-chromium}:chromium"
  need docker docker-cli # a part of docker.io before Debian 13
  scripts/python-test.sh install
}

# In a directory of its own, because cargo locks the one that it builds in.
idle_cargo() { CARGO_TARGET_DIR=$target/lints chrt --idle 0 ionice --class idle cargo "$@"; }

run_clippy() { idle_cargo clippy --workspace --all-targets --locked -- -D warnings; }

run_docs() { RUSTDOCFLAGS="-D warnings" idle_cargo doc --workspace --no-deps --document-private-items; }

run_build() { cargo build --workspace --bins --tests --locked; }

run_agent() { scripts/check-agent.sh "$bin/static-agent"; }

run_tests() {
  if command -v cargo-nextest > /dev/null; then
    cargo nextest run --workspace --no-fail-fast --color never
  else
    # One test at a time where each test is a cluster or a mount. What fails first does not keep the rest from being run.
    local status=0
    cargo test --workspace --lib --bins --test core --test released --no-fail-fast -- --show-output || status=1
    cargo test --workspace --tests --no-fail-fast -- --test-threads=1 --show-output || status=1
    return "$status"
  fi
}

run_doctests() { cargo test --workspace --doc --no-fail-fast; }

run_monitoring() { scripts/monitoring-test.sh && scripts/webhook-test.sh; }

run_api() { HODEI_BIN_DIR=$bin scripts/api-test.sh; }

run_runbooks() { HODEI_BIN_DIR=$bin scripts/runbook-test.sh; }

run_page() { HODEI_BIN_DIR=$bin scripts/page-test.sh; }

run_python() { HODEI_BIN_DIR=$bin scripts/python-test.sh; }

run_compose() { scripts/compose-test.sh; }

run_quickstart() { HODEI_BIN_DIR=$bin scripts/quickstart.sh; }

run_examples() { HODEI_BIN_DIR=$bin scripts/examples-test.sh; }

run_release() { HODEI_BIN_DIR=$bin scripts/release-test.sh; }

# The units name the installed binaries; verify them against what was just built.
run_units() {
  command -v systemd-analyze > /dev/null || { say "skipped: systemd-analyze is missing"; return 0; }
  local unit verdict units=(hodei-node hodei-jobs hodei-agent)
  for unit in "${units[@]}"; do
    sed "s|/usr/bin/|$bin/|" "deploy/systemd/$unit.service" > "$logs/$unit.service"
  done
  for unit in "${units[@]}"; do
    verdict=$(systemd-analyze verify --man=no "$logs/$unit.service" 2>&1 | grep -F "$unit" || true)
    [[ -z $verdict ]] || { say "$verdict"; return 1; }
    say "$unit.service: verified"
  done
}

wanted=" $* "
for step in "$@"; do
  [[ " ${order[*]} " == *" $step "* ]] || die "no step $step; there are: ${order[*]}"
done
need_rust
target=${CARGO_TARGET_DIR:-$PWD/target}
bin=$target/debug
# Nodes and agents flush all that they write. In memory, a slow disk does not decide how long the tests take.
memory='' room=$(df --output=avail -B1G /dev/shm 2> /dev/null | tail -n 1)
if ((${room:-0} >= 8)); then
  memory=$(mktemp -d /dev/shm/hodei.XXXXXX)
  chmod 1777 "$memory"
  export TMPDIR=$memory
fi
logs=$(mktemp -d)
# Each step has a process group of its own, which ends with this script.
set -m
clean_up() {
  local group
  for group in $(jobs -p); do kill -- "-$group" 2> /dev/null || true; done
  rm -rf "$logs" "${memory:-$logs}"
}
trap clean_up EXIT
trap 'exit 130' INT TERM
report=() failed=0
declare -A pids

# begin STEP: runs it in the background if it is wanted and has not begun, with its output in a file.
begin() {
  [[ -z ${pids[$1]:-} ]] || return 0
  [[ -z ${wanted// /} || $wanted == *" $1 "* ]] || return 0
  (
    start=$SECONDS status=0
    "run_$1" > "$logs/$1" 2>&1 || status=$?
    printf '%s %s\n' "$status" $((SECONDS - start)) > "$logs/$1.end"
  ) &
  pids[$1]=$!
}

# finish STEP: if it has begun, shows its output as it comes, and remembers how it ended.
finish() {
  local step=$1 pid=${pids[$1]:-} status seconds closing
  [[ -n $pid ]] || return 0
  printf '\n==> %s\n' "$step"
  until [[ -e $logs/$step ]]; do sleep 0.1; done
  tail -n +1 --follow --pid="$pid" "$logs/$step"
  wait "$pid"
  read -r status seconds < "$logs/$step.end"
  closing=$(sed 's/\x1b\[[0-9;]*m//g; s/^ *//' "$logs/$step" | grep -aE '^(Summary|test result:|ℹ (pass|fail) |[0-9]+ (passed|failed))' |
    tail -n 3 | paste -sd ';' || true)
  [[ $status == 0 ]] || failed=1
  report+=("$(printf '%-7s %-11s %4d s  %s' "$([[ $status == 0 ]] && echo ok || echo FAILED)" "$step" "$seconds" "$closing")")
}

for step in $lints; do begin "$step"; done
for line in "${order[@]}"; do
  for step in $line; do begin "$step"; done
  for step in $line; do finish "$step"; done
done

printf '\n'
if [[ -e $logs/tests ]]; then scripts/bars.sh "$logs/tests" || failed=1; fi
printf '%s\n' "${report[@]}"
[[ $failed == 0 ]] || die "not everything passed"
say "all passed in $((SECONDS / 60)) min $((SECONDS % 60)) s on $(nproc) cores"
