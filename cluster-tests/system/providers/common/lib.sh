# shellcheck shell=bash disable=SC2154
# Shared by the suites of deploy/providers; sourced after harness.sh, never executed. Nodes and providers run as the user `nobody`.
. cluster-tests/system/providers/common/manual.sh

# prepare PROVIDER: copies the programs to $work, where `nobody` can run them.
prepare() {
  need_root "to run programs as another user"
  need_all curl:curl jq:jq setpriv:util-linux /usr/bin/python3:python3
  need_programs
  provider=$1
  chmod 755 "$work"
  install -d "$work/bin" "$work/providers"
  install -d -o nobody "$work/home"
  for program in "$bin"/hodei-{node,agent}; do ln -fL "$program" "$work/bin" 2> /dev/null || cp "$program" "$work/bin"; done
  cp "deploy/providers/$provider" "$work/providers"
  unset_variables HODEI_ XDG_
  # The second run of an isolated suite must not build.
  export HODEI_BIN_DIR=$bin
  user=(setpriv --reuid nobody --regid nogroup --clear-groups env --chdir / HOME="$work/home" USER=nobody PATH="$work/bin:/usr/bin:/bin")
}

# call VERB [JQ_OBJECT]: calls the provider as a node would, with $config. Prints its response or its error.
call() {
  jq --null-input --arg config "$config" --arg bootstrap "${bootstrap:-exec sleep 1000}" '{
    cluster: "c", provider: "p", $config, secret: null, name: "hodei-worker", image: "", architecture: "x86_64", $bootstrap,
    cpu_millis: 1000, memory_bytes: 1073741824, gpus: 0, storage_bytes: 0, environment: {HODEI_CAPACITY: "1"}
  } + '"${2:-null}" | "${user[@]}" "$work/providers/$provider" "$1" 2>&1
}
# create WORKER [JQ_FIELDS], state WORKER JQ_FILTER, has WORKER JQ_CONDITION, destroy WORKER…
create() { call create "{worker: \"$1\", ${2:-}}"; }
state() { call status "{worker: \"$1\"}" | jq --raw-output "$2"; }
has() { [[ $(state "$1" "$2") == true ]]; }
destroy() { for worker; do expect "destroy $worker" null "$(call destroy "$(state "$worker" '{id}')")"; done; }

# test_suite [FLAG…]: the conformance suite, with $config.
# shellcheck disable=SC2120
test_suite() {
  cp deploy/providers/conformance "$work"
  "${user[@]}" "$work/conformance" "$work/providers/$provider" --config "$config" --address 127.0.0.1 --timeout "$wait_timeout" "$@"
}

hodei() { "${user[@]}" hodei-node --server "$servers" --request-timeout 60s "$@"; }

# A new cluster of one node, without providers.
start_empty_cluster() {
  stop node KILL
  # Otherwise it would replace the workers that the cleanup removes.
  defer stop node KILL
  rm -rf "$work"/home/{node,.config}
  start node "${user[@]}" HODEI_PROVIDERS_DIR="$work/providers" \
    hodei-node init --data-dir "$work/home/node" --listen "127.0.0.1:$port" --http off
  wait_for "the node" hodei job list
}

# start_pool CONFIG POOL_FLAG…: a new cluster with the provider, and its pool.
start_pool() {
  start_empty_cluster
  hodei provider add "$provider" --kind custom --set "command=$provider" --set address=127.0.0.1 --set "config=$1" > /dev/null
  hodei pool set pool --provider "$provider" "${@:2}" > /dev/null
}

# expect_cause_of_failed_start: the provider's machines cannot reach the node, and `provider check` says so.
expect_cause_of_failed_start() {
  install -m 755 /dev/stdin "$work/providers/walled" << END
#!/bin/sh
jq 'if .bootstrap then .bootstrap |= "HODEI_BOOTSTRAP_TIMEOUT=0\n" + gsub(":$port"; ":$((port + 9))") else . end' |
  "$work/providers/$provider" "\$1"
END
  provider=walled start_pool "$config" --max 1 --cpu 1 --memory 1GiB
  expect_like "the cause" "*agent_failed: *cannot download the agent*:$((port + 9))*" "$(hodei provider check walled)"
}

explains() { hodei job explain "$1" | grep -F "$2"; }

# submit_array TASKS SCRIPT: sets $array. Its tasks have no retries, so one failure that counts fails the array.
submit_array() {
  install -m 666 /dev/null "$work/started"
  array=$(hodei job submit --output quiet --array "1-$1" --retries 0 --retry-infrastructure 0 -- \
    sh -c "echo \$HODEI_TASK_ID >> $work/started; $2")
  defer on_failure hodei job tasks "$array"
}
has_started() { (($(wc -l < "$work/started") >= $1)); }

# expect_array TASKS: each task has succeeded, and some were interrupted and ran again.
expect_array() {
  hodei job wait --timeout 20m "$array" > /dev/null || die "the array has failed: $(hodei job get "$array")"
  expect "the tasks that ran" "$(seq "$1")" "$(sort -un "$work/started")"
  has_started $(($1 + 1)) || die "no task was interrupted"
}
