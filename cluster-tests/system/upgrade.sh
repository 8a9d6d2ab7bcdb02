#!/usr/bin/env bash
# Upgrades a cluster of the released binaries to this build while jobs run, node by node and agent by agent, with one return to
# the release. Prints a line per step, and the number of steps at last.
#
# usage: cluster-tests/system/upgrade.sh [COMMIT]      the release; default: dec065a
#
# The binaries of the release are built once and kept in target/released-COMMIT.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

[[ $# -le 1 ]] || die "usage: cluster-tests/system/upgrade.sh [COMMIT]"
commit=$(git rev-parse --verify --quiet --short=7 "${1:-dec065a}^{commit}") || die "$1 is not a commit of this repository"
released=${CARGO_TARGET_DIR:-$PWD/target}/released-$commit
need_rust

if [[ ! -d $released ]]; then
  say "building $commit"
  work=$(mktemp -d)
  trap 'git worktree remove --force "$work/source"; rm -rf "$work"' EXIT
  git worktree add --quiet --detach "$work/source" "$commit"
  (cd "$work/source" && CARGO_TARGET_DIR=$work/target cargo build --bins --locked -p hodei-node -p hodei-agent)
  mkdir -p "$released.new"
  cp "$work"/target/debug/hodei-{node,agent} "$released.new/"
  mv "$released.new" "$released"
fi
cargo build --workspace --bins --locked
"${CARGO_TARGET_DIR:-target}/debug/upgrade-test" "$released"
