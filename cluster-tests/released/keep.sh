#!/usr/bin/env bash
# Stores what the checked-out commit offers in cluster-tests/released/COMMIT: protocol, commands and flags, golden bytes,
# data directories, snapshots and a backup. From then on tests fail if a build does not offer it any more.
#
# The data directories hold what cluster-tests/src/release/fill.rs stores. If the release stores more, add it there
# before the release. After the release, a later commit can do it: `HODEI_BIN_DIR=DIR target/debug/keep-release FOLDER` makes the
# archives with the released binaries in DIR, which need failpoints.
#
# Command lines with new flags are added by hand, to the file that the last line names.
#
# usage: cluster-tests/released/keep.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

[[ $# == 0 ]] || die "unknown argument $1; check out the commit of the release first, then call it without arguments"
commit=$(git rev-parse --short=7 HEAD)
releases=$PWD/cluster-tests/released
[[ ! -e $releases/$commit ]] || die "$releases/$commit exists: what a release offered never changes"
[[ -z $(git status --porcelain) ]] || die "there are uncommitted changes: the folder of a release is named after its commit"
need_rust

cargo build --workspace --bins --locked
new=$(mktemp -d)
trap 'rm -rf "$new"' EXIT
for program in hodei-node hodei-agent; do
  cat "$releases"/*/$program.uses | sort -u > "$new/$program.uses"
done
target/debug/keep-release "$new"
offers() { cargo test --locked --workspace --lib --bin hodei-node --test released each_release; }
HODEI_KEEP_RELEASE=$new offers
chmod 755 "$new"
mv "$new" "$releases/$commit"
offers || die "add to $releases/$commit/*.uses what is missing there, and call \`cargo test --workspace --lib --bin hodei-node each_release\`"
say "commit $releases/$commit"
