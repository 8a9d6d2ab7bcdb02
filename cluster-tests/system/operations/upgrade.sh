#!/usr/bin/env bash
# Upgrades a cluster of the released binaries to this build while jobs run, node by node and agent by agent, with one return to
# the release. Prints a line per step, and the number of steps at last.
#
# usage: cluster-tests/system/operations/upgrade.sh [COMMIT]      the release; default: 6b38b67
#
# The binaries of the release are built once and kept in target/released-COMMIT.
. "$(dirname "$0")/../harness.sh"

[[ $# -le 1 ]] || die "usage: cluster-tests/system/operations/upgrade.sh [COMMIT]"
release=${1:-6b38b67}
commit=$(git rev-parse --verify --quiet --short=7 "$release^{commit}") || die "$release is not a commit of this repository"
released=$target/released-$commit
need_rust

if [[ ! -d $released ]]; then
  say "building $commit"
  git worktree add --quiet --detach "$work/source" "$commit"
  defer git worktree remove --force "$work/source"
  defer rm -rf "$released.build"
  (cd "$work/source" && CARGO_TARGET_DIR=$released.build cargo build --bins --locked -p hodei-node -p hodei-agent)
  mkdir -p "$released.new"
  cp "$released.build"/debug/hodei-{node,agent} "$released.new/"
  mv "$released.new" "$released"
fi
build_workspace
"$target/debug/upgrade-test" "$released"
