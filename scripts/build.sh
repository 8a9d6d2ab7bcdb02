#!/usr/bin/env bash
# Builds everything into target/release: the node, and the agent as a static binary, which also runs inside containers of any image.
# The tar, the Debian packages and the wheels have both programs in the profile `dist` (scripts/release.sh). Only images have the small
# agent (scripts/build-agent.sh).
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

need_rust
cargo build --release --locked
