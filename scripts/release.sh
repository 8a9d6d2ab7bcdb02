#!/usr/bin/env bash
# Builds the files of a release for this machine's architecture: a tar with both programs, the Debian packages, the wheels, and SHA256SUMS.
# hodei-node may need a glibc as new as this machine's, so .github/workflows/release.yml builds on Debian 12.
#
# usage: scripts/release.sh [--quick] [DIRECTORY]     DIRECTORY: where they go (default: target/release-files)
#
# --quick: drop function names, compress as little as possible and skip lintian, for tests.
# HODEI_BIN_DIR: pack the binaries in this directory instead of building them.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

into=${CARGO_TARGET_DIR:-$PWD/target}/release-files
# Function names stay in the tar, for backtraces.
quick=() gzip_level=9 strip=--strip-debug
for argument; do
  case $argument in
    --quick) quick=(--quick) gzip_level=1 strip=--strip-all ;;
    -*) die "unknown argument $argument; usage: scripts/release.sh [--quick] [DIRECTORY]" ;;
    *) into=$argument ;;
  esac
done
need strip binutils
build_programs dist
[[ $(readelf --program-headers "$bin/hodei-agent") != *INTERP* ]] ||
  die "$bin/hodei-agent is linked dynamically and cannot run in images: build it optimized, with a static C library (libc.a) installed"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
name=hodei-$(workspace_version)-$(uname -m)-linux
umask 022
mkdir -p "$work/files" "$work/$name"/{bin,deploy/providers,deploy/systemd}
for program in hodei-node hodei-agent; do strip "$strip" -o "$work/$name/bin/$program" "$bin/$program"; done
install_licences "$work/$name" hodei-node hodei-agent
install -m 644 README.md "$work/$name"
install -m 755 deploy/providers/{azure-vm,cloud-run,conformance,ec2,lambda,slurm,ssh} "$work/$name/deploy/providers"
install -m 644 deploy/systemd/* "$work/$name/deploy/systemd"
install -D -m 755 -t "$work/$name/deploy/alerts" deploy/alerts/{mail,webhook}
install -D -m 755 deploy/secret-sources/vault "$work/$name/deploy/secret-sources/vault"
install -D -m 644 -t "$work/$name/deploy/forge" deploy/forge/*.{yaml,py}
install -m 755 deploy/forge/setup "$work/$name/deploy/forge"
tar --create --directory "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$(commit_time)" "$name" |
  gzip --no-name "-$gzip_level" > "$work/files/$name.tar.gz"

HODEI_BIN_DIR=$work/$name/bin scripts/build-deb.sh "${quick[@]}" "$work/files"
scripts/release/build-wheels.sh "${quick[@]}" "$work/$name/bin" "$work/files"

(cd "$work/files" && sha256sum -- *) > "$work/SHA256SUMS"
mkdir -p "$into"
mv "$work"/files/* "$work/SHA256SUMS" "$into"
say "$into:"
cat "$into/SHA256SUMS"
