#!/usr/bin/env bash
# Builds the simulation of whole nodes with optimization, and runs it. Needs no root.
#
#   cluster-tests/system/reliability/simulate.sh --seeds 1000 [--seed S]      many runs, from seed S on
#   cluster-tests/system/reliability/simulate.sh --seed 7 --log hodei=info    one run, with the nodes' logs
#   cluster-tests/system/reliability/simulate.sh --help                       all arguments
set -euo pipefail
cd "$(dirname "$0")/../../.."
. scripts/lib.sh

need_rust
cargo build --quiet "${checked_build[@]}" --bin simulate
exec "${CARGO_TARGET_DIR:-target}/checked/simulate" "$@"
