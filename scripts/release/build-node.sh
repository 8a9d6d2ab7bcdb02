#!/usr/bin/env bash
# Builds the static node for images without any other file, and prints its path and size. With --dev it is built like the
# binaries for tests, which takes less time.
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$(uname -m)-unknown-linux-gnu
profile=dist
[[ ${1:-} != --dev ]] || profile=dev
# The flag must not reach proc-macros and build scripts, hence the explicit target.
RUSTFLAGS="-C target-feature=+crt-static" cargo build --profile "$profile" --target "$target" -p hodei-node
binary=${CARGO_TARGET_DIR:-target}/$target/${profile/dev/debug}/hodei-node
echo "$binary: $(stat -c %s "$binary") bytes"
