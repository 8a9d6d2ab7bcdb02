# shellcheck shell=bash
# Shared by slurm.sh and ec2.sh; sourced after lib.sh, never executed. Nodes and providers run as the user `nobody`.

# prepare PROVIDER: creates $work with the programs, where `nobody` can run them, and picks ten ports from $port on.
prepare() {
  [[ $(id -u) == 0 ]] || die "run this as root"
  need_all curl:curl jq:jq setpriv:util-linux /usr/bin/python3:python3
  build_programs dev
  suite=${HODEI_PROVIDER_TESTS:-} port=${HODEI_TEST_PORT:-$((20000 + RANDOM % 1000 * 10))} provider=$1
  work=$(mktemp -d)
  trap cleanup EXIT
  trap 'exit 130' INT TERM
  chmod 755 "$work"
  install -d "$work/bin" "$work/providers"
  install -d -o nobody "$work/home"
  # shellcheck disable=SC2154
  for program in "$bin"/hodei-{node,agent}; do ln -L "$program" "$work/bin" 2> /dev/null || cp "$program" "$work/bin"; done
  cp "deploy/providers/$provider" "$work/providers"
  for name in $(compgen -e HODEI_ || true) XDG_CONFIG_HOME; do unset "$name"; done
  user=(setpriv --reuid nobody --regid nogroup --clear-groups env --chdir / HOME="$work/home" USER=nobody PATH="$work/bin:/usr/bin:/bin")
}

cleanup() {
  local status=$?
  ((status == 0)) || find "$work" -maxdepth 2 -name '*.log' -exec tail -n 10 {} + >&2
  ((status == 0)) || [[ -z ${array:-} ]] || hodei job tasks "$array" >&2 || true
  stop_node
  stop_engine
  rm -rf "$work"
}

# run_steps STEP…: calls test_STEP for each.
run_steps() {
  for step; do
    declare -F "test_$step" > /dev/null || die "unknown step $step"
    say "==> $step"
    "test_$step"
  done
  say "$provider has passed: $*"
}

# wait_for WHAT COMMAND…: repeats the command until it succeeds, for three minutes at most.
wait_for() {
  local deadline=$((SECONDS + 180))
  until "${@:2}" > /dev/null 2>&1; do
    ((SECONDS < deadline)) || die "timed out waiting for $1"
    sleep 0.5
  done
}

# expect WHAT PATTERN GOT
# shellcheck disable=SC2053
expect() { [[ $3 == $2 ]] || die "$1: expected '$2', got '$3'"; }

# call VERB [JQ_OBJECT]: calls the provider as a node would, with $config. Prints its response or its error.
call() {
  # shellcheck disable=SC2154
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

# The suite of all providers, with $config.
test_suite() {
  local command=("$suite")
  [[ -n $suite ]] || command=(cargo test --locked --workspace --test providers --)
  printf '#!/bin/sh\nexec %s "$@"\n' "${user[*]@Q} $work/providers/$provider" > "$work/as-user"
  chmod +x "$work/as-user"
  HODEI_TEST_PROVIDER=$work/as-user HODEI_TEST_PROVIDER_CONFIG=$config "${command[@]}" custom::any_executable --ignored | tee "$work/suite"
  grep -q '1 passed' "$work/suite" || die "the suite did not run"
}

hodei() { "${user[@]}" hodei-node --request-timeout 60s "$@"; }

# start_node CONFIG POOL_FLAG…: a new cluster with the provider, and its pool.
start_node() {
  stop_node
  rm -rf "$work"/home/{node,.config}
  "${user[@]}" HODEI_PROVIDERS_DIR="$work/providers" hodei-node init --data-dir "$work/home/node" --listen "127.0.0.1:$port" --http off \
    > "$work/node.log" 2>&1 &
  node=$!
  wait_for "the node" hodei job list
  hodei provider add "$provider" --kind custom --set "command=$provider" --set address=127.0.0.1 --set "config=$1" > /dev/null
  hodei pool set pool --provider "$provider" "${@:2}" > /dev/null
}
stop_node() {
  [[ -z ${node:-} ]] || { kill -KILL "$node" && wait "$node"; } 2> /dev/null || true
  node=
}

explains() { hodei job explain "$1" | grep -F "$2"; }

# submit_array TASKS SCRIPT: sets $array. Its tasks have no retries, so one failure that counts fails the array.
submit_array() {
  install -m 666 /dev/null "$work/started"
  array=$(hodei job submit --output quiet --array "1-$1" --retries 0 --retry-infrastructure 0 -- \
    sh -c "echo \$HODEI_TASK_ID >> $work/started; $2")
}
has_started() { (($(wc -l < "$work/started") >= $1)); }

# expect_array TASKS: each task has succeeded, and some were interrupted and ran again.
expect_array() {
  hodei job wait --timeout 20m "$array" > /dev/null || die "the array has failed: $(hodei job get "$array")"
  expect "the tasks that ran" "$(seq "$1")" "$(sort -un "$work/started")"
  has_started $(($1 + 1)) || die "no task was interrupted"
}
