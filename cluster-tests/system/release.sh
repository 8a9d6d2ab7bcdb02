#!/usr/bin/env bash
# Builds the files of a release and uses them as docs/install.md says, outside the checkout: verifies the checksums, installs from the
# tar, and runs a job. It also runs a job with the programs of the packages; cluster-tests/system/deb.sh tests their installation.
# Then it runs a `map` with the wheels, and installs the Python package from the last commit as a Git URL.
#
# HODEI_BIN_DIR: the binaries to pack (default: target/debug, from `cargo build --workspace --bins`).
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

bin=$(realpath "${HODEI_BIN_DIR:-${CARGO_TARGET_DIR:-target}/debug}")
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/build-wheels")
checkout=$PWD work=$(mktemp -d) cluster=''
need git git
stop_cluster() {
  [[ -z $cluster ]] || { kill "$cluster" && wait "$cluster"; } || true
  cluster=''
}
trap 'stop_cluster; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

empty_environment=(env -i "HOME=$work" "TMPDIR=$work" "DOCKER_HOST=unix://$work/no-engine")

# run_job DIRECTORY: starts a cluster with the programs in this directory, in an empty environment, and runs a job.
run_job() {
  local deadline=$((SECONDS + 120)) status=0 output
  local as_user=("${empty_environment[@]}" "PATH=$1:/usr/bin:/bin")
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
for file in hodei*; do grep -qF "  $file" SHA256SUMS || die "$file has no checksum"; done

tar -xf hodei-*-linux.tar.gz
install hodei-*-linux/bin/* "$work/bin"
for file in LICENSE README.md deploy/providers/{ec2,slurm} deploy/secret-sources/vault deploy/systemd/hodei-{node,agent,jobs}.service; do cmp "$checkout/$file" hodei-*-linux/"$file"; done
rm -r hodei-*-linux
run_job "$work/bin"
rm -r "${work:?}/bin"
say "installed from the tar and ran a job"

for package in hodei-node hodei-agent; do
  dpkg-deb --extract "$package"_*.deb "$work/root"
  cmp "$checkout/LICENSE" "$work/root/usr/share/doc/$package/LICENSE"
done
for provider in ec2 slurm; do cmp "$checkout/deploy/providers/$provider" "$work/root/etc/hodei/providers/$provider"; done
run_job "$work/root/usr/bin"
say "unpacked the packages and ran a job"

# The environment borrows the pip of the build's tools, because installing one takes seconds.
python3 -m venv --without-pip "$work/venv"
pip_install() { "$tools/bin/pip" --python "$work/venv" install --quiet --disable-pip-version-check --no-compile "$@"; }
run_python() { timeout 120 "${empty_environment[@]}" PATH=/usr/bin:/bin "$work/venv/bin/python" -; }

pip_install --constraint "$checkout/node/python/tests/requirements.txt" hodei-*.whl hodei_bin-*.whl
run_python << END || die "the wheels do not work"
import sys
from importlib.metadata import distribution
from pathlib import Path
import hodei

for wheel in distribution("hodei"), distribution("hodei_bin"):
    assert wheel.version == hodei.__version__, wheel.version
    assert "Private :: Do Not Upload" in wheel.metadata.get_all("Classifier"), wheel.name
    assert wheel.read_text("licenses/LICENSE") == Path("$checkout/LICENSE").read_text(), wheel.name
assert not distribution("hodei_bin").requires
assert Path(hodei.__file__).with_name("py.typed").exists()

with hodei.local(workers=2) as cluster:
    results = list(cluster.map(lambda number: (number**2, sys.prefix), [2, 3]))
assert results == [(4, sys.prefix), (9, sys.prefix)], results
END
say "installed the wheels and ran a map"

# Unlike the option, the variable also pins what pip installs to build the package.
PIP_CONSTRAINT=$checkout/scripts/release/requirements.txt \
  pip_install --force-reinstall --no-deps "git+file://$checkout#subdirectory=node/python"
run_python << 'END' || die "the package from Git does not work"
from importlib.metadata import distribution
import hodei

assert "vcs_info" in distribution("hodei").read_text("direct_url.json")
END
say "installed the Python package from a Git URL"
