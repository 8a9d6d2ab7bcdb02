#!/usr/bin/env bash
# Measures Hodei on this machine beside etcd, HyperQueue, `docker run` and a pipe, and prints tables. `nomad` compares with Nomad,
# `files` with rsync, `python` with Ray, Dask and loky; these need root, and are no part of `all`. All systems keep their
# data on the disk of this repository. `fleet` measures large clusters; it needs 20 GB of memory and 20,000 open files for each process,
# and is no part of `all` either. Nor are `page` and `timing`, which enforce the time limits of the dashboard's and the Rust tests.
# `checkpoint`, which compares a checkpoint of `--mib` with the same file as an output, also runs only if you name it.
#
# usage: scripts/bench.sh [all|submit|started|noop|array|print|nomad|failover|images|http|logs|files|checkpoint|squeue|backup|python|page|timing|fleet] [OPTION…]      see --help
#        scripts/bench.sh replay LOG.swf[.gz|.xz] [OPTION…]      runs a cluster's log through the scheduler, beside EASY backfill
#        scripts/bench.sh planning      the CPU time of planning a long queue, with one timeout and with individual ones
#
# HODEI_BIN_DIR: measure the programs in this directory, with its `bench`, instead of building them. `python` and `page` need no `bench`.
set -euo pipefail
if [[ ${1:-} == replay ]]; then exec "$(dirname "$0")/replay.sh" "${@:2}"; fi
cd "$(dirname "$0")/.."
. scripts/lib.sh
if [[ ${1:-} == timing ]]; then exec cluster-tests/system/reliability/timing.sh "${@:2}"; fi
if [[ ${1:-} == planning ]]; then
  [[ $# == 1 ]] || die "usage: scripts/bench.sh planning"
  need_rust
  exec cargo run --release --locked -p hodei-scheduler --example planning
fi

[[ ${1:-} == [a-z]* ]] || set -- all "$@"
target=${CARGO_TARGET_DIR:-$PWD/target}
arguments=" $* "
has() { [[ $arguments == *" $1 "* ]]; }
# measures PART…: whether one of these parts will run.
measures() {
  local part
  has --help && return 1
  for part; do has "$part" && return 0; done
  return 1
}

if [[ -z ${HODEI_BIN_DIR:-} ]]; then
  need_rust
  # Separately: binaries that are built together with the tests have failpoints.
  cargo build --profile dist --locked -p hodei-node -p hodei-agent -p hodei-fleet
  [[ $1 == python || $1 == page ]] || cargo build --profile dist --locked -p hodei-tools --bin bench
  export HODEI_BIN_DIR=$target/dist
fi
if [[ $1 == page ]]; then HODEI_PAGE_BENCH=1 exec cluster-tests/system/clients/page.sh log fleet; fi

# The same disk for all systems, and not a RAM disk as /tmp may be.
export TMPDIR=$target/bench
mkdir -p "$TMPDIR"

if [[ $1 == python ]]; then
  build_programs dist
  need_all unshare:util-linux ip:iproute2 mount:mount
  need_venv "$target/python-bench" node/python/bench/requirements.txt
  PATH=$bin:$PATH "$target/python-bench/bin/python" node/python/bench/compare.py "${@:2}" | tee "$TMPDIR/report.md"
  exit
fi

if measures all submit && ! has --without-etcd; then need etcd etcd-server; fi

if measures all images; then
  need_idle dockerd docker.io
  need docker docker-cli
  need_library busybox-static
fi

if measures all noop array print && ! has --beside && ! has --plain-user && ! command -v hq > /dev/null; then
  readonly python=$target/hyperqueue
  if [[ ! -e $python/installed ]]; then
    need python3 python3
    need_library python3-venv
    say "installing HyperQueue"
    rm -rf "$python"
    python3 -m venv "$python"
    "$python/bin/pip" install --quiet --disable-pip-version-check hyperqueue==0.27.0
    touch "$python/installed"
  fi
  export PATH=$python/bin:$PATH
fi

if measures files; then
  need rsync rsync
  need_idle sshd openssh-server
  mkdir -p /run/sshd
fi

if measures fleet; then ulimit -n "$(ulimit -Hn)"; fi

isolated=()
if measures nomad; then
  need_all unshare:util-linux ip:iproute2
  export PATH=$PATH:$target/nomad/bin
  if ! command -v nomad > /dev/null; then
    command -v micromamba > /dev/null || die "missing: nomad, or micromamba to install it"
    micromamba create --quiet --yes --prefix "$target/nomad" --channel conda-forge nomad=1.11
  fi
  # Nomad gets no network but loopback. The mounts of its tasks end with the namespace, and only then can their directories be deleted.
  isolated=(unshare --net --mount sh -c 'ip link set lo up && exec "$@"' sh)
  trap 'rm -rf "$TMPDIR"/nomad-bench-*' EXIT
fi

"${isolated[@]}" "$HODEI_BIN_DIR/bench" "$@" | tee "$TMPDIR/report.md"
