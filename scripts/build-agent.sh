#!/usr/bin/env bash
# Builds the small agent (profile `agent`: static, stripped, at most 6.5 MiB) for this machine's architecture, and prints its path and size.
# The image hodei-agent and Firecracker's root file systems have it. The tar, the Debian packages and the wheels have the larger agent of
# the profile `dist` (scripts/release.sh).
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh
need_rust

target=$(uname -m)-unknown-linux-gnu
# These flags must not reach proc-macros and build scripts, hence the explicit target.
flags=(-Ctarget-feature=+crt-static)
# Panics and log lines name their source files. Without the directory of the downloaded crates, that takes forty kilobytes less.
# `cargo tree` downloads them.
cargo tree --quiet --target "$target" -p hodei-agent --edges no-dev > /dev/null
for crates in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/; do flags+=("--remap-path-prefix=$crates="); done
# The linker keeps one of all functions with the same code, which saves forty kilobytes, and packs the list of addresses that
# are set at the start.
# Inlining only the smallest functions across crates saves a hundred kilobytes.
# Bundles use only zstd's fastest compressor, and need only one decoder.
zstd=(-DZSTD_EXCLUDE_{DFAST,GREEDY,LAZY,LAZY2,BTLAZY2,BTOPT,BTULTRA}_BLOCK_COMPRESSOR -DHUF_FORCE_DECOMPRESS_X1
  -DZSTD_FORCE_DECOMPRESS_SEQUENCES_SHORT -DDYNAMIC_BMI2=0)
CFLAGS="${CFLAGS:-} ${zstd[*]}" CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}") \
  cargo rustc --profile agent --target "$target" -p hodei-agent --bin hodei-agent -- \
  -C llvm-args=-inline-threshold=10 -C llvm-args=-inlinehint-threshold=50 \
  -C link-arg=-Wl,--icf=all,-O2 -C link-arg=-Wl,--pack-dyn-relocs=relr \
  -C "link-arg=-Wl,--no-eh-frame-hdr,-T,$PWD/scripts/release/no-unwind-tables.ld"
binary=${CARGO_TARGET_DIR:-target}/$target/agent/hodei-agent
size=$(stat -c %s "$binary")
limit=$((13 * 1024 * 1024 / 2))
say "$binary: $size bytes"
((size <= limit)) || die "the agent must not exceed $limit bytes"
if [[ $(id -u) == 0 ]]; then cluster-tests/system/packaging/static-agent.sh "$binary"; fi
