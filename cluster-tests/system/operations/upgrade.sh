#!/usr/bin/env bash
# Upgrades a cluster of the released binaries to this build while jobs run, node by node and agent by agent, with one return to
# the release. Prints a line per step, and the number of steps at last.
#
# usage: cluster-tests/system/operations/upgrade.sh [COMMIT]      the release; default: 0add8233
#
# The binaries of the release are built once and kept in target/released-COMMIT.
. "$(dirname "$0")/../harness.sh"

[[ $# -le 1 ]] || die "usage: cluster-tests/system/operations/upgrade.sh [COMMIT]"
need_rust
need_release "${1:-0add8233}"
build_workspace
"$target/debug/upgrade-test" "$released"
