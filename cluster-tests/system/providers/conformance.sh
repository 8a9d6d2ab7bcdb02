#!/usr/bin/env bash
# Tests deploy/providers/conformance: it passes correct providers, names the rule that a faulty one breaks, and leaves no worker.
. "$(dirname "$0")/../harness.sh"

need_all python3:python3 curl:curl
isolate

# verdict FAULTS [FLAG…]: the suite's exit code and last line.
verdict() {
  local status=0 output
  output=$(deploy/providers/conformance cluster-tests/system/providers/common/faulty --address 127.0.0.1 --timeout 10 \
    --config "$(mktemp -d -p "$work") $1" "${@:2}" 2>&1) || status=$?
  say "$status $(grep -m 1 FAILED <<< "$output" || tail -n 1 <<< "$output")"
}
fails() { expect_like "$1" "1 FAILED*$2*" "$(verdict "$1")"; }

expect_like "a correct provider" '0 ok*leaves nothing' "$(verdict throttles)"
fails wrong_description '`images` and `list` are true or false'
fails takes_images 'fails with image_denied'
fails no_json 'no JSON'
fails creates_twice 'two calls at once create one worker'
fails fails_if_gone 'destroy has failed'
fails no_owner "\`list\` omits another cluster's"
fails no_provider "\`list\` omits another provider's"
fails destroys_any "spare another cluster's"
fails wrong_exit_code '`exit_code` is the agent'
fails restarts 'not started again'
fails lists_nothing '`list` has each worker once'
fails wrong_phase 'a valid `phase`'
expect "workers after these failures" "" "$(find "$work" -name '*:*' -prune)"
fails kills 'reports `bye`'
fails leaks 'stops sending heartbeats'
fails keeps_workers 'destroyed workers are gone'
expect_like "one that cannot list" '0 ok*runs a worker' "$(verdict cannot_list)"
fails 'cannot_list no_end' 'returns `ends_in`'
fails 'cannot_list runs_nothing' 'the worker reports'
