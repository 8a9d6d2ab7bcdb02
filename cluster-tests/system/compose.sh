#!/usr/bin/env bash
# Runs deploy/docker/compose.yaml on an engine of its own, crashes each container, and restarts all with other addresses.
# Needs root, and the binaries of `cargo build --workspace --bins`. It takes one to two minutes.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh
need_idle dockerd docker.io
need docker docker-cli
need docker-compose docker-compose
need strip binutils
need_library busybox-static
cargo test --workspace --test clusters -- --ignored deployment::
