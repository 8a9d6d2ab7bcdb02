name: release

on:
  push:
    tags: ["v[0-9]*"]
  # A run by hand builds and verifies the files, but publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - architecture: x86_64
            runner: ubuntu-24.04
          - architecture: aarch64
            runner: ubuntu-24.04-arm
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container:
      # The `rust-version` of Cargo.toml on Debian 12, whose programs run with glibc 2.34. Do not choose an older system: before
      # 2.34, a static program loads shared libraries to resolve host names, so the agent would not work in every image.
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user. The scripts run as root, and date the files by the commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: github.event_name == 'push'
        run: scripts/release/check-tag.sh "$GITHUB_REF_NAME"
      - run: scripts/release.sh target/release-files
      - run: scripts/release/verify.sh target/release-files 2.34
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.architecture }}
          path: target/release-files
          if-no-files-found: error

  # Only this job may write, and it runs no code of a dependency.
  publish:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: target/builds
      - run: scripts/release/publish.sh "$GITHUB_REF_NAME" target/builds/x86_64 target/builds/aarch64
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
