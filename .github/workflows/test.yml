name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: rustup update stable
      - run: scripts/test.sh

  lints:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      # The `rust-version` of Cargo.toml. A newer clippy has more lints.
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: sudo apt-get update && sudo apt-get install --yes python3-venv shellcheck
      - run: cluster-tests/system/clients/python.sh lint
      - run: cluster-tests/system/clients/page.sh lint
      - run: scripts/test.sh format scripts clippy

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - run: rustup update stable
      - run: cargo install --locked cargo-deny@0.19.0
      - run: scripts/test.sh licences advisories
