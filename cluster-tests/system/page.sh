#!/usr/bin/env bash
# Checks the dashboard: its types against docs/openapi.json, lints, and tests in a browser with a cluster and real jobs.
#
# usage: cluster-tests/system/page.sh [TEST…]    for example: cluster-tests/system/page.sh log
#
# HODEI_BIN_DIR: a folder with hodei-node and hodei-agent, if it is not target/debug.
# HODEI_CHROMIUM: the browser, if it is not /usr/bin/chromium.
# HODEI_PAGE_FILES=node/page: takes scripts and styles from there, which tries a changed page without a build.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

readonly bin=${HODEI_BIN_DIR:-$PWD/target/debug} tests=node/page-tests
readonly modules=$tests/node_modules
for program in hodei-node hodei-agent; do
  [[ -x $bin/$program ]] || die "$bin/$program is missing: run \`cargo build --bins\`"
done
need node nodejs
need npm npm
need pgrep procps
[[ -n ${HODEI_CHROMIUM:-} ]] || need chromium chromium

home=$(mktemp -d)
HOME=$home "$bin/hodei-node" dev --agents 4 > "$home/out" 2> "$home/said" &
cluster=$!
trap 'kill "$cluster" 2> /dev/null; wait "$cluster" || true; rm -rf "$home"' EXIT

if ! cmp -s "$tests/package.json" "$modules/installed.json"; then
  say "installing the tests' packages"
  npm install --prefix "$tests" --no-package-lock --no-audit --no-fund --ignore-scripts --loglevel=error
  # Debian 12 has Node.js 18, which these tests cannot use.
  if (($(node -p 'process.versions.node.split(".")[0]') < 20)); then
    npm install --prefix "$tests" --no-save --no-package-lock --no-audit --no-fund --loglevel=error "node-linux-$(node -p process.arch)@24"
  fi
  cp "$tests/package.json" "$modules/installed.json"
fi
for bundled in "$modules"/node-linux-*/bin; do [[ ! -d $bundled ]] || PATH=$PWD/$bundled:$PATH; done

say "==> a cluster with jobs"
for ((tries = 0; tries < 600; tries++)); do
  ! grep -qx ready "$home/out" || break
  kill -0 "$cluster" 2> /dev/null || die "$(cat "$home/said")"
  sleep 0.1
done
HODEI_PAGE=$(sed -n 's/^dashboard: //p' "$home/said")
[[ -n $HODEI_PAGE ]] || die "no dashboard within a minute: $(cat "$home/said")"
export HODEI_PAGE
node "$tests/fill.js" > "$home/things" &
filling=$!

say "==> types"
"$modules/.bin/openapi-typescript" docs/openapi.json --output "$tests/openapi.d.ts" > "$home/types" || die "$(cat "$home/types")"
"$modules/.bin/tsc" -p "$tests/tsconfig.json"
say "==> lints"
"$modules/.bin/oxlint" -c "$tests/.oxlintrc.json" node/page
say "==> tests"
wait "$filling" || die "cannot create the jobs for the tests"
HODEI_THINGS=$(< "$home/things")
export HODEI_THINGS HODEI_NODE=$bin/hodei-node HOME=$home
# Those that measure, and the one that ends with a node less, come last and one at a time.
HODEI_NODE_PID=$(pgrep --parent "$cluster" --full "hodei-node init")
export HODEI_NODE_PID
wanted=("$@")
((${#wanted[@]})) || wanted=(jobs lists starts reading controls pages network log node files)
together=() alone=()
for name in "${wanted[@]}"; do
  case $name in log | node) alone+=("$tests/$name.test.js") ;; *) together+=("$tests/$name.test.js") ;; esac
done
((${#together[@]} == 0)) || node --test --test-concurrency=2 --test-reporter=spec "${together[@]}"
((${#alone[@]} == 0)) || node --test --test-concurrency=1 --test-reporter=spec "${alone[@]}"
