#!/usr/bin/env bash
# Checks the dashboard: its types against docs/openapi.json, lints, and tests in a browser with a cluster and real jobs.
#
# usage: cluster-tests/system/clients/page.sh [TEST…]    for example: cluster-tests/system/clients/page.sh log
#        cluster-tests/system/clients/page.sh lint       only checks the format, types and lints, which needs no build and no browser
#        cluster-tests/system/clients/page.sh format     formats the sources and the tests
#
# HODEI_CHROMIUM: the browser, if it is not /usr/bin/chromium.
# HODEI_PAGE_FILES=node/dashboard/page: takes scripts and styles from there, which tries a changed page without a build.
# HODEI_PAGE_BENCH=1: also checks times, as `scripts/bench.sh page` does with the tests `log` and `fleet`.
. "$(dirname "$0")/../harness.sh"

readonly tests=node/dashboard/page-tests

format() { prettier --log-level warn --ignore-path "$tests/.gitignore" "$1" 'node/dashboard/{page,page-tests}/**/*.{js,ts,css,html}'; }

lint() {
  say "==> format"
  format --check || die "run $0 format"
  say "==> types"
  openapi-typescript docs/openapi.json --output "$tests/openapi.d.ts" > "$work/types.log"
  # The package `typescript` is version 5, which openapi-typescript needs.
  "$tests/node_modules/typescript-7/bin/tsc" -p "$tests/tsconfig.json"
  say "==> lints"
  oxlint -c "$tests/.oxlintrc.json" node/dashboard/page
}

need_npm "$PWD/$tests"
case $* in
  lint)
    lint
    exit
    ;;
  format)
    format --write
    exit
    ;;
esac

need_all pgrep:procps "${HODEI_CHROMIUM:-chromium}:chromium"
need_programs
# Chromium aborts its requests whenever a network interface appears, as it does in other tests.
isolate
mapfile -t settings < <(env | grep -E '^HODEI_(CHROMIUM|PAGE_FILES|PAGE_BENCH)=')
use_home

say "==> a cluster with jobs"
start_dev --agents 4
# Only under these rights does the page offer to take over a colleague's work. `sharing` tests private ones.
"$bin/hodei-node" cluster set --rights owners > /dev/null
HODEI_PAGE=$(grep -oP '^dashboard: \K.*' "$work/dev.log")
export HODEI_PAGE HODEI_DEV_PID=${pid[dev]} HODEI_NODE=$bin/hodei-node "${settings[@]}"
start fill node "$tests/fill.js"

lint

say "==> tests"
finish fill || die "cannot create the jobs for the tests"
HODEI_THINGS=$(tail -n 1 "$work/fill.log")
export HODEI_THINGS
(($# > 0)) || set -- sources pieces jobs approvals lists starts owners words reading controls sessions pages network log files results services history workers sharing node
together=()
for name; do [[ $name =~ ^(history|workers|sharing|fleet|node)$ ]] || together+=("$tests/$name.test.js"); done
((${#together[@]} == 0)) || node --test --test-concurrency=2 --test-reporter=spec "${together[@]}"
[[ " $* " != *" history "* ]] || node --test --test-reporter=spec "$tests/history.test.js"
[[ " $* " != *" workers "* ]] || node --test --test-reporter=spec "$tests/workers.test.js"
[[ " $* " != *" sharing "* ]] || node --test --test-reporter=spec "$tests/sharing.test.js"
[[ " $* " != *" fleet "* ]] || node --test --test-reporter=spec "$tests/fleet.test.js"
# It kills a node, so it comes last.
[[ " $* " != *" node "* ]] || node --test --test-reporter=spec "$tests/node.test.js"
