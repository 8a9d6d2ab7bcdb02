#!/usr/bin/env bash
# Checks the dependencies against deny.toml. Without `cargo-deny` in PATH, micromamba installs it from conda-forge into target/cargo-deny.
#
# usage: cluster-tests/system/repository/deny.sh ARGUMENT…      for `cargo deny check`, for example: licenses
. "$(dirname "$0")/../harness.sh"

need_rust
need_conda cargo-deny "$target/cargo-deny" cargo-deny
cargo-deny --workspace --locked check "$@"
