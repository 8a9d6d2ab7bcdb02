#!/usr/bin/env bash
# Builds the images hodei-node and hodei-agent for deploy/docker and deploy/kubernetes.
#
# usage: scripts/build-images.sh [--base IMAGE]     --base: what jobs find in the agent's image (default: debian:12-slim)
#
# HODEI_BIN_DIR: take the static binaries in this directory instead of building them.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh

base=()
while (($# > 0)); do
  case $1 in
    --base) base=(--build-arg "BASE=${2:?--base needs an image}"); shift 2 ;;
    *) die "unknown argument $1; usage: scripts/build-images.sh [--base IMAGE]" ;;
  esac
done
need docker docker-cli

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
mkdir "$context/empty"

if [[ -n ${HODEI_BIN_DIR:-} ]]; then
  node=$HODEI_BIN_DIR/hodei-node agent=$HODEI_BIN_DIR/hodei-agent
else
  need_rust
  scripts/build-agent.sh
  scripts/release/build-node.sh
  static=${CARGO_TARGET_DIR:-target}/$(uname -m)-unknown-linux-gnu
  node=$static/dist/hodei-node agent=$static/agent/hodei-agent
fi
for binary in "$node" "$agent"; do
  [[ -x $binary ]] || die "$binary is missing"
  cp "$binary" "$context/"
  install_licences "$context/${binary##*/}.doc" "${binary##*/}"
done

# The image gets Mozilla's CA certificates. The machine's own bundle may also have private ones, so it serves only outside Debian.
bundles=(/usr/share/ca-certificates/mozilla/*.crt)
[[ -f ${bundles[0]} ]] || bundles=(/etc/ssl/certs/ca-certificates.crt)
[[ -f ${bundles[0]} ]] || bundles=(/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem)
[[ -f ${bundles[0]} ]] || die "missing: install ca-certificates"
awk 1 "${bundles[@]}" | install -D -m 644 /dev/stdin "$context/certs/ca-certificates.crt"
cat >> "$context/hodei-node.doc/THIRD-PARTY-NOTICES" << 'END'

Mozilla's CA certificates (MPL-2.0), in /etc/ssl/certs/ca-certificates.crt
  source code: https://hg.mozilla.org/projects/nss/file/tip/lib/ckfw/builtins/certdata.txt
  licence: the Mozilla Public License Version 2.0, above
END

docker build --quiet --tag hodei-node --file deploy/docker/node.Dockerfile "$context"
docker build --quiet --tag hodei-agent --file deploy/docker/agent.Dockerfile "${base[@]}" "$context"
