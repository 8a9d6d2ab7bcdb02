#!/usr/bin/env bash
# Runs scripts/jepsen.sh as the user nobody: a valid run, a run with a deliberate bug, and the fallback to the simulation.
#
#   cluster-tests/system/reliability/jepsen.sh [usage] [valid] [bug] [fallback]
#
# HODEI_SEED chooses the faults.
. "$(dirname "$0")/../harness.sh"

need_root "to become another user"
need_all ip:iproute2 unshare:util-linux setpriv:util-linux mount:mount
[[ -n ${HODEI_BIN_DIR:-} ]] || cargo build "${without_tools[@]}" --bins

# The checkout may be closed to other users.
mkdir "$work/bin" "$work/output"
cp --parents scripts/{jepsen,lib}.sh cluster-tests/mutants{,-in-runs}.txt "$work"
cp "${HODEI_BIN_DIR:-$target/debug}"/{hodei-node,static-agent,witness,jepsen,simulate} "$work/bin"
chown -R nobody "$work"
seed=${HODEI_SEED:-1}

# jepsen MODE ARGUMENT…: runs the script with a private /dev/net/tun of this mode. Sets $status and $printed.
jepsen() {
  local private_tun="mkdir -p /dev/net && mount -t tmpfs tmpfs /dev/net && mknod -m $1 /dev/net/tun c 10 200"
  status=0
  (cd "$work" && unshare --mount sh -c "$private_tun"' && exec "$@"' sh \
    setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups env -u TMPDIR HODEI_BIN_DIR="$work/bin" \
    scripts/jepsen.sh --output output --seed "$seed" "${@:2}") 2>&1 | tee "$work/printed" || status=$?
  printed=$(< "$work/printed")
}

# reports WHAT TEXT
reports() { expect "$1" yes "$(grep -qF -- "$2" "$work/output/report.html" && say yes)"; }

test_usage() {
  jepsen 666 --bug no-such-bug
  expect "the exit code for an unknown bug" 2 "$status"
  expect_in "the error" "no-such-bug is not in" "$printed"
}

test_valid() {
  jepsen 666
  expect "the exit code" 0 "$status"
  reports "the cluster" '5 <b>real nodes'
  reports "the command" "<code>scripts/jepsen.sh --seed $seed</code>"
}

test_bug() {
  jepsen 666 --bug no-deduplication
  expect "the exit code" 1 "$status"
  reports "the cluster" '5 <b>real nodes'
  reports "the offending operations" 'impossible answer'
}

test_fallback() {
  jepsen 600
  expect "the exit code" 0 "$status"
  expect_in "the reason" "because /dev/net/tun cannot be used" "$printed"
  reports "the cluster" '5 <b>simulated nodes'
}

run_steps usage valid bug fallback
