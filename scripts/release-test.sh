#!/usr/bin/env bash
# Builds the files of a release and uses them as docs/install.md says, outside the checkout: verifies the checksums, installs from the
# tar, and runs a job. It also runs a job with the programs of the packages; scripts/deb-test.sh tests their installation.
#
# HODEI_BIN_DIR: the binaries to pack (default: target/debug, from `cargo build --workspace --bins`).
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

bin=$(realpath "${HODEI_BIN_DIR:-${CARGO_TARGET_DIR:-target}/debug}")
checkout=$PWD work=$(mktemp -d) cluster=''
stop_cluster() {
  [[ -z $cluster ]] || { kill "$cluster" && wait "$cluster"; } || true
  cluster=''
}
trap 'stop_cluster; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

# run_job DIRECTORY: starts a cluster with the programs in this directory, in an empty environment, and runs a job.
run_job() {
  local deadline=$((SECONDS + 120)) status=0 output
  local as_user=(env -i "PATH=$1:/usr/bin:/bin" "HOME=$work" "TMPDIR=$work" "DOCKER_HOST=unix://$work/no-engine")
  : > dev.log
  "${as_user[@]}" hodei-node dev --nodes 1 >> dev.log 2>&1 &
  cluster=$!
  until grep -qx ready dev.log; do
    kill -0 "$cluster" 2> /dev/null && ((SECONDS < deadline)) || die "the cluster from $1 did not start: $(cat dev.log)"
    sleep 0.1
  done
  output=$(timeout 120 "${as_user[@]}" hodei-node job run -- sh -c 'echo installed; exit 7') || status=$?
  [[ $status == 7 && $output == installed ]] || die "the job exited with $status and printed \"$output\""
  stop_cluster
}

mkdir "$work"/{programs,bin}
ln -s "$bin/hodei-node" "$work/programs/"
ln -s /bin/sh "$work/programs/hodei-agent"
refusal=$(HODEI_BIN_DIR=$work/programs scripts/release.sh --quick "$work/files" 2>&1) && die "a dynamically linked agent was released"
[[ $refusal == *"linked dynamically"* ]] || die "unexpected error: $refusal"

# In a build for tests, only `static-agent` is static.
agent=$bin/static-agent
[[ -x $agent ]] || agent=$bin/hodei-agent
ln -sf "$agent" "$work/programs/hodei-agent"
HODEI_BIN_DIR=$work/programs scripts/release.sh --quick "$work/files"

cd "$work/files"
sha256sum --check --strict SHA256SUMS
for file in hodei-*; do grep -qF "  $file" SHA256SUMS || die "$file has no checksum"; done

tar -xf hodei-*-linux.tar.gz
install hodei-*-linux/bin/* "$work/bin"
for file in LICENSE README.md deploy/systemd/hodei-{node,agent,jobs}.service; do cmp "$checkout/$file" hodei-*-linux/"$file"; done
rm -r hodei-*-linux
run_job "$work/bin"
rm -r "${work:?}/bin"
say "installed from the tar and ran a job"

for package in hodei-node hodei-agent; do
  dpkg-deb --extract "$package"_*.deb "$work/root"
  cmp "$checkout/LICENSE" "$work/root/usr/share/doc/$package/LICENSE"
done
run_job "$work/root/usr/bin"
say "unpacked the packages and ran a job"
