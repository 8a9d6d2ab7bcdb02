#!/usr/bin/env bash
# Builds the files of a release and uses them as docs/start/install.md says, outside the checkout: verifies the checksums, installs from the
# tar, and runs a job. It also runs a job with the programs of the packages; cluster-tests/system/packaging/deb.sh tests their installation.
# Then it runs a `map` with the wheels, and installs the Python package from the last commit as a Git URL.
# Each file with a program, and each image, must have the third-party notices.
. "$(dirname "$0")/../harness.sh"

need_root "to start a Docker engine"
need_all git:git dockerd:docker.io unshare:util-linux
need docker docker-cli
need_programs
readonly tools=$target/build-wheels

empty_environment=(env -i "HOME=$work" "TMPDIR=$work" "DOCKER_HOST=unix://$work/no-engine")

# run_job DIRECTORY: starts a cluster with the programs in this directory, in an empty environment, and runs a job.
run_job() {
  local status=0 output launcher=("${empty_environment[@]}" "PATH=$1:/usr/bin:/bin")
  start_dev --nodes 1
  output=$(timeout 120 "${launcher[@]}" hodei-node job run -- sh -c 'echo installed; exit 7') || status=$?
  expect "the job with $1" "7 installed" "$status $output"
  stop dev
}

# expect_notices DIRECTORY PROGRAM…: the directory has Hodei's licence and the notices of these programs.
expect_notices() {
  local file=$1/THIRD-PARTY-NOTICES text
  local wanted=('^tokio [0-9]' 'Tokio Contributors' 'LICENSE-BoringSSL' 'Meta Platforms' 'The Rust Project Developers' 'GNU LESSER GENERAL')
  local unwanted='proptest|turmoil|protox|serde_derive|hodei-[a-z]+'
  if [[ $2 == hodei-node ]]; then
    wanted+=('^openraft [0-9]' 'Microsoft Corporation, Daan Leijen' 'Mozilla Public License Version 2.0' 'NOTICE.txt')
  else
    unwanted+='|openraft'
  fi
  cmp "$repository/LICENSE" "$1/LICENSE"
  expect "the title of $file" "Third-party software in: ${*:2}" "$(head -n 1 "$file")"
  expect "missing in $file" "" "$(for text in "${wanted[@]}"; do grep -q "$text" "$file" || say "$text"; done)"
  expect "needless in $file" "" "$(grep -E "^($unwanted) [0-9]" "$file")"
}

# expect_providers DIRECTORY SUITE_DIRECTORY: they have all executables of deploy/providers, which need no file beside them.
expect_providers() {
  local file copy
  for file in "$repository"/deploy/providers/*; do
    [[ -f $file && -x $file ]] || continue
    [[ $file == */conformance ]] && copy=$2/conformance || copy=$1/${file##*/}
    cmp "$file" "$copy"
    [[ -x $copy ]] || die "$copy is not executable"
  done
  expect "slurm's description" '{"images": false, "list": true}' "$("$1/slurm" describe <<< '{}')"
  expect_in "the conformance suite's help" "usage: conformance" "$("$2/conformance" --help)"
}

mkdir "$work"/{programs,bin}
ln -s "$bin/hodei-node" "$work/programs/"
ln -s /bin/sh "$work/programs/hodei-agent"
refusal=$(HODEI_BIN_DIR=$work/programs scripts/release.sh --quick "$work/files" 2>&1) && die "a dynamically linked agent was released"
expect_in "the error" "linked dynamically" "$refusal"

ln -sf "$(static_agent)" "$work/programs/hodei-agent"
HODEI_BIN_DIR=$work/programs scripts/release.sh --quick "$work/files"

refusal=$(scripts/release/verify.sh "$work/files" 2.17 2>&1) && die "files that need a newer glibc were accepted"
expect_in "the error" "must run with 2.17" "$refusal"
scripts/release/verify.sh "$work/files"

cd "$work/files"
sha256sum --check --strict SHA256SUMS
for file in hodei*; do grep -qF "  $file" SHA256SUMS || die "$file has no checksum"; done

tar -xf hodei-*-linux.tar.gz
install hodei-*-linux/bin/* "$work/bin"
for file in README.md deploy/alerts/{mail,webhook} deploy/secret-sources/vault deploy/systemd/hodei-{node,agent,jobs}.service; do cmp "$repository/$file" hodei-*-linux/"$file"; done
expect_providers hodei-*-linux/deploy/providers hodei-*-linux/deploy/providers
diff --exclude __pycache__ "$repository/deploy/forge" hodei-*-linux/deploy/forge
expect_notices hodei-*-linux hodei-node hodei-agent
rm -r hodei-*-linux
run_job "$work/bin"
rm -r "${work:?}/bin"
say "installed from the tar and ran a job"

for package in hodei-node hodei-agent; do
  dpkg-deb --extract "$package"_*.deb "$work/root"
  expect_notices "$work/root/usr/share/doc/$package" "$package"
done
expect_providers "$work/root/etc/hodei/providers" "$work/root/usr/share/hodei-node"
diff --exclude __pycache__ "$repository/deploy/forge" "$work/root/usr/share/hodei-node/forge"
run_job "$work/root/usr/bin"
say "unpacked the packages and ran a job"

# The environment borrows the pip of the build's tools, because installing one takes seconds.
python3 -m venv --without-pip "$work/venv"
pip_install() { "$tools/bin/pip" --python "$work/venv" install --quiet --disable-pip-version-check --no-compile "$@"; }
run_python() { timeout 120 "${empty_environment[@]}" PATH=/usr/bin:/bin "$work/venv/bin/python" -; }

pip_install --constraint "$repository/node/python/tests/requirements.txt" hodei-*.whl hodei_bin-*.whl
run_python << END || die "the wheels do not work"
import sys
from importlib.metadata import distribution
from pathlib import Path
import hodei

for wheel in distribution("hodei"), distribution("hodei_bin"):
    assert wheel.version == hodei.__version__, wheel.version
    assert "Private :: Do Not Upload" in wheel.metadata.get_all("Classifier"), wheel.name
    assert wheel.read_text("licenses/LICENSE") == Path("$repository/LICENSE").read_text(), wheel.name
assert not distribution("hodei_bin").requires
assert Path(hodei.__file__).with_name("py.typed").exists()

with hodei.local(workers=2) as cluster:
    results = list(cluster.map(lambda number: (number**2, sys.prefix), [2, 3]))
assert results == [(4, sys.prefix), (9, sys.prefix)], results
END
expect_notices "$work"/venv/lib/*/site-packages/hodei_bin-*.dist-info/licenses hodei-node hodei-agent
say "installed the wheels and ran a map"

# Unlike the option, the variable also pins what pip installs to build the package.
PIP_CONSTRAINT=$repository/scripts/release/requirements.txt \
  pip_install --force-reinstall --no-deps "git+file://$repository#subdirectory=node/python"
run_python << 'END' || die "the package from Git does not work"
from importlib.metadata import distribution
import hodei

assert "vcs_info" in distribution("hodei").read_text("direct_url.json")
END
say "installed the Python package from a Git URL"

# No container starts, so small files stand in for the programs. The engine sees neither the machine's network nor its containerd.
for program in hodei-node hodei-agent; do ln -sf /bin/true "$work/programs/$program"; done
unset_variables DOCKER_
export DOCKER_HOST=unix://$work/docker.sock DOCKER_CONFIG=$work/docker-client
echo '{}' > "$work/docker.json"
start engine unshare --net --mount sh -c 'mount -t tmpfs none /run && exec "$@"' sh \
  dockerd --host "$DOCKER_HOST" --config-file "$work/docker.json" --data-root /run/images --storage-driver vfs --bridge none --iptables=false
defer stop engine
wait_for "the Docker engine" docker version
HODEI_BIN_DIR=$work/programs "$repository/scripts/build-images.sh" --base scratch
for image in hodei-node hodei-agent; do
  docker cp "$(docker create "$image"):/usr/share/doc/$image" "$work/$image.doc"
  expect_notices "$work/$image.doc" "$image"
done
docker cp "$(docker create hodei-node):/etc/ssl/certs/ca-certificates.crt" "$work"
grep -q 'BEGIN CERTIFICATE' "$work/ca-certificates.crt" || die "the node's image has no CA certificates"
grep -q "^Mozilla's CA certificates" "$work/hodei-node.doc/THIRD-PARTY-NOTICES" || die "the CA certificates have no notice"
say "built the images"
