#!/usr/bin/env bash
# Fails unless the tag is `v` and the version in Cargo.toml.
#
# usage: scripts/release/check-tag.sh TAG
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

(($# == 1)) || die "usage: scripts/release/check-tag.sh TAG"
expected=v$(workspace_version)
[[ $1 == "$expected" ]] || die "the tag $1 does not match the version in Cargo.toml: expected $expected"
