#!/usr/bin/env bash
# Compares Hodei with etcd on this machine and prints tables: durable writes per second at several numbers of clients,
# submission to process start on the idle cluster, no-op jobs per second beside HyperQueue and beside what the machine can
# start at all, kill -9 of the leader to the next accepted write, and what machine this was and how busy. Last, jobs in
# images beside `docker run`, the HTTP API beside gRPC, output beside a pipe, and backups.
# All systems keep their data on the disk of this repository.
#
# usage: scripts/bench.sh [all|submit|started|noop|array|failover|images|http|logs|backup] [--rounds N] [--seconds N] [--clients 1,16,…] [--jobs N] [--beside DIR] [--help]
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

need_rust
case " $* " in
  *" --without-etcd "* | *" started "* | *" noop "* | *" array "* | *" failover "* | *" images "* | *" http "* | *" logs "* | *" backup "* | *" --help "*) ;;
  *) need etcd etcd-server ;;
esac

case " $* " in
  *" submit "* | *" started "* | *" noop "* | *" array "* | *" failover "* | *" http "* | *" logs "* | *" backup "* | *" --help "*) ;;
  *)
    need_idle dockerd docker.io
    need docker docker-cli
    need_library busybox-static
    scripts/build-agent.sh
    ;;
esac

# Separately: binaries that are built together with the tests have failpoints.
cargo build --profile dist --locked -p hodei-node -p hodei-agent
cargo build --profile dist --locked -p cluster-tests --bin bench
target=${CARGO_TARGET_DIR:-$PWD/target}
export HODEI_BIN_DIR=$target/dist
# The same disk for both, and not a RAM disk as /tmp may be.
export TMPDIR=$target/bench
mkdir -p "$TMPDIR"

case " $* " in
  *" submit "* | *" started "* | *" failover "* | *" images "* | *" http "* | *" logs "* | *" backup "* | *" --beside "* | *" --help "*) ;;
  *)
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
    ;;
esac

[[ ${1:-} == [a-z]* ]] || set -- all "$@"
"$HODEI_BIN_DIR/bench" "$@" | tee "$TMPDIR/report.md"
