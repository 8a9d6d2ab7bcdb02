#!/usr/bin/env bash
# Lints the GitHub workflows. Without `actionlint` in PATH, micromamba installs it from conda-forge into target/actionlint.
. "$(dirname "$0")/../harness.sh"

need_conda actionlint "$target/actionlint" actionlint
actionlint .github/workflows/*.yml
say "the workflows are valid"
