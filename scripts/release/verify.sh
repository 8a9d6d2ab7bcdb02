#!/usr/bin/env bash
# Verifies the files of scripts/release.sh for this machine's architecture: their checksums, and the glibc that the wheel and the
# Debian package declare. Then it runs the quickstart with the programs of the tar, of the packages and of the wheel.
#
# usage: scripts/release/verify.sh DIRECTORY [GLIBC]     GLIBC: fail if the files need a newer version than this one, such as 2.34
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

(($# == 1 || $# == 2)) || die "usage: scripts/release/verify.sh DIRECTORY [GLIBC]"
need_all readelf:binutils dpkg-deb:dpkg unzip:unzip
files=$1
version=$(workspace_version)
package_suffix=${version}_$(dpkg --print-architecture).deb
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

(cd "$files" && sha256sum --check --strict --quiet SHA256SUMS) || die "the files in $files do not match SHA256SUMS"
tar --extract --file "$files/hodei-$version-$(uname -m)-linux.tar.gz" --directory "$work" --strip-components 1

glibc=$(required_glibc "$work"/bin/*)
dpkg --compare-versions "$glibc" le "${2:-$glibc}" || die "hodei-node needs glibc $glibc, but must run with $2"
wheel=$files/hodei_bin-$version-py3-none-manylinux_${glibc/./_}_$(uname -m).whl
[[ -f $wheel ]] || die "hodei-node needs glibc $glibc, but $wheel is missing"
depends=$(dpkg-deb --field "$files/hodei-node_$package_suffix" Depends)
[[ $depends == *"libc6 (>= $glibc)"* ]] || die "hodei-node needs glibc $glibc, but its package depends on: $depends"

unzip -q "$wheel" -d "$work"
for package in hodei-node hodei-agent; do dpkg-deb --extract "$files/${package}_$package_suffix" "$work"; done

# quickstart SOURCE DIRECTORY
quickstart() {
  say "==> the quickstart with $1"
  HODEI_BIN_DIR=$2 scripts/quickstart.sh
}
quickstart "the tar" "$work/bin"
quickstart "the packages" "$work/usr/bin"
quickstart "the wheel" "$work/hodei_bin-$version.data/scripts"
say "the files work, and need glibc $glibc"
