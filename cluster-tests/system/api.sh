#!/usr/bin/env bash
# Checks the HTTP API: random requests to a running node against docs/openapi.json, clients generated from that document, and the
# page and a followed log behind nginx.
#
# The random requests submit random commands and add random providers. So all of it runs in a network of its own that has only
# loopback, without the sockets of this machine's services and without an agent, and the cluster is deleted afterwards.
#
# usage: cluster-tests/system/api.sh [document|clients|nginx]      only one of the three
#
# HODEI_BIN_DIR: use the binaries in this directory instead of building them. Needs root.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

case ${1:-all} in
  all | document | clients | nginx) ;;
  *) die "unknown argument $1; usage: cluster-tests/system/api.sh [document|clients|nginx]" ;;
esac
[[ $(id -u) == 0 ]] || die "needs root, to create a network namespace"
need ip iproute2
need unshare util-linux
need curl curl
need jq jq
need node nodejs
need npm npm
need_idle nginx nginx
need chromium chromium

target=${CARGO_TARGET_DIR:-$PWD/target}
build_programs dev

# The only steps that need the internet.
readonly packages=cluster-tests/system/api/package.json tools=$target/api-test
need_venv "$tools" cluster-tests/system/api/requirements.txt
if ! cmp -s "$packages" "$tools/installed.json"; then
  say "installing openapi-typescript"
  cp "$packages" "$tools/"
  npm install --prefix "$tools" --no-package-lock --no-audit --no-fund --ignore-scripts --loglevel=error
  cp "$packages" "$tools/installed.json"
fi

exec unshare --net --mount --pid --fork --kill-child --mount-proc cluster-tests/system/api/inside.sh "${1:-all}" "$bin" "$tools"
