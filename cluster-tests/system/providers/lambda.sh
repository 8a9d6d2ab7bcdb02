#!/usr/bin/env bash
# Tests deploy/providers/lambda on moto, and its handler and the agent under awslambdaric with Lambda's restrictions. Needs root, and
# takes about seven minutes. Its only network is loopback, and each execution environment has a PID namespace of its own.
#
# usage: cluster-tests/system/providers/lambda.sh [STEP…]     steps: see the last line

# Lambda has no /dev/shm, so the directories that a function shares cannot be there.
export TMPDIR=/tmp
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/providers/common/lib.sh
. cluster-tests/system/providers/common/proof.sh
. cluster-tests/system/providers/lambda/lambda.sh

lambda_install
need_all pgrep:procps :python3-boto3
need_programs
isolate
prepare lambda
lambda_start $((port + 5))
lambda_function hodei 900 0
lambda_function brief 30 0
config="$lambda_config function=hodei" brief="$lambda_config function=brief"
install -d -m 777 "$work/shared"

# fail PATH CODE STATUS [MORE_FIELDS]
fail() { lambda_faults "{\"error\": {\"path\": \"$1\", \"code\": \"$2\", \"status\": $3 ${4:+, $4}}}"; }
count() { lambda_state '.invocations | length'; }
# invocation INDEX FIELD, has_ended INDEX
invocation() { lambda_state ".invocations[$1].$2"; }
has_ended() { [[ $(invocation "$1" response) != null ]]; }
billed() { lambda_state '.invocations[] | select(.response == null).environment'; }
is_idle() {
  local running
  running=$(billed) && [[ -z $running ]]
}
# invoke SCRIPT [JQ_FIELDS]: runs it instead of a bootstrap script.
invoke() { expect_like "an invocation" '*"created"*' "$(bootstrap=$1 create a "${2:-}")"; }
# The tests' leftovers all sleep for 1000 s.
sleepers() { pgrep --count --full '^sleep 1000$' || true; }
has_sleepers() { (($(sleepers) == $1)); }
# Nothing of Lambda's own was killed.
expect_extensions() { expect "complaints of the extension" "" "$(grep -h 'the extension' "$work"/lambda/*.log)"; }

test_requests() {
  local before size name pair
  before=$(count)
  expect "describe" '{"images": false, "list": false}' "$(config='' call describe)"
  expect_like "an unknown key" 'refused: config: zone=a: *' "$(config="$config zone=a" create a)"
  expect_like "a secret" 'refused: secret: *' "$(create a 'secret: "key"')"
  expect_like "no credentials" 'not_allowed: no AWS credentials*' "$(AWS_ACCESS_KEY_ID='' create a)"
  expect_like "no function" 'refused: *NotFound*' "$(config=${config/=hodei/=none} create a)"
  expect_like "an image" 'image_denied: *debian*' "$(create a 'image: "debian"')"
  expect_like "ARM" 'wrong_architecture: *x86_64*' "$(create a 'architecture: "aarch64"')"
  expect_like "two slots" 'refused: *--slots 1' "$(create a 'environment: {HODEI_CAPACITY: "2"}')"
  for size in 'cpu_millis: 3001' 'memory_bytes: 5000000000' 'storage_bytes: 1073741824' 'gpus: 1'; do
    expect_like "$size" 'unschedulable: *hodei has *' "$(create a "$size")"
  done
  lambda_function defaults 900
  lambda_function retries 900 2
  for name in defaults retries; do
    expect_like "a queue with $name" 'refused: *put-function-event-invoke-config*' "$(config=${config/=hodei/=$name} create a)"
  done
  lambda_faults '{"concurrency": 0}'
  expect_like "no concurrency" 'quota: *' "$(create a)"
  for pair in 'refused: *3 s*|"Timeout": 3' 'throttled: *Pending*|"State": "Pending"' 'refused: *Failed*|"State": "Failed"' \
    'refused: *Durable*|"DurableConfig": {"ExecutionTimeout": 1}' 'refused: *DeadLetter*|"DeadLetterConfig": {"TargetArn": "arn"}'; do
    lambda_faults "{\"function\": {${pair#*|}}}"
    expect_like "${pair#*|}" "${pair%|*}" "$(create a)"
  done
  expect "invocations of refused requests" "$before" "$(count)"
  lambda_faults '{"function": {"Timeout": 1800}}'
  expect "the time limit" 1870 "$(AWS_ACCESS_KEY_ID='' bootstrap=true create a 'secret: "key:secret\n"' | jq .ends_in)"
  lambda_faults '{}'
  expect_like "Debian's boto3" '*"ends_in": 970*' "$(user+=(PATH=/usr/bin:/bin) && bootstrap=true create a)"
}

test_errors() {
  local row code status kind
  for row in 'TooManyRequestsException 429 throttled' 'ResourceConflictException 409 throttled' 'ENILimitReachedException 502 quota' \
    'AccessDeniedException 403 not_allowed' 'ServiceException 500 unreachable' 'RequestTooLargeException 413 refused'; do
    read -r code status kind <<< "$row"
    fail invocations "$code" "$status"
    expect_like "$code" "$kind: Invoke: $code*" "$(create a)"
  done
  fail event-invoke-config TooManyRequestsException 429
  expect_like "a throttled read" 'throttled: *' "$(create a)"
  expect_like "no endpoint" 'unreachable: *' "$(config=${config/:$((port + 5))/:$((port + 6))} create a)"
  lambda_faults '{}'
}

test_handler() {
  local report=$work/shared/report
  wait_for "no invocation" is_idle
  invoke "exec > $report 2>&1; echo \"\$*, \$STAGE, \${AWS_SECRET_ACCESS_KEY-none}\"; touch /file; ls /dev/shm /sys/fs/cgroup
    setpriv --pdeathsig KILL true; mkdir -p \$HOME/a/b; chmod 0 \$HOME/a; echo private > /tmp/.data
    env -i setsid sh -c 'sleep 1000 & sleep 1000' & sleep 1; exit 7"
  wait_for "its end" is_idle
  expect_like "what a worker finds" '--function --ends-in 89?s, test, none*Read-only*shm*No such*cgroup*No such*not permitted' \
    "$(< "$report")"
  expect "the response" '{"exit_code": 7}' "$(invocation -1 response)"
  expect "leftover processes" 0 "$(sleepers)"
  [[ ! -e $(invocation -1 environment)/tmp/hodei ]] || die "the handler has left its directory"
  [[ ! -e $(invocation -1 environment)/tmp/.data ]] || die "the handler has left a job's file for the next worker"
  # What a runtime that has crashed would leave.
  install -d -o 993 "$(invocation -1 environment)"/tmp/hodei/{,home}
  invoke "echo \$AWS_SECRET_ACCESS_KEY > $report" 'arguments: ["--label", "aws-variables=pass"]'
  wait_for "its end" is_idle
  expect "a warm start" "$(invocation -2 environment)" "$(invocation -1 environment)"
  expect "the role's credentials on request" of-the-role "$(< "$report")"
  expect_like "the handler outside Lambda" '*RuntimeError: this handler kills*' "$("${user[@]}" python3 -c \
    "import runpy; runpy.run_path('$work/providers/lambda')['handler']({}, None)" 2>&1)"
  expect_extensions
}

# The handler's stand-ins for curl and sha256sum reject another CA, node name, token or agent.
test_download() {
  local pair script report=$work/shared/download start='hodei_bootstrap() {'
  install -m 755 /dev/stdin "$work/providers/capture" << END
#!/bin/sh
[ "\$1" != create ] || { jq --raw-output .bootstrap > $work/shared/new && mv $work/shared/new $work/shared/bootstrap; }
echo '{"list": false, "id": "1", "phase": "created", "ends_in": 900}'
END
  provider=capture start_pool '' --max 1 --warm 1
  wait_for "a bootstrap script" test -e "$work/shared/bootstrap"
  script=$(< "$work/shared/bootstrap")
  for pair in 'ca_pem=$(cat /var/runtime/certifi/cacert.pem)|CERTIFICATE_VERIFY_FAILED' 'node_name=other|Hostname mismatch' \
    'HODEI_TOKEN=void|HTTP 40' 'agent_sha256=0|another SHA-256'; do
    invoke "exec 2> $report; HODEI_BOOTSTRAP_TIMEOUT=0; ${script/"$start"/${pair%|*}; $start}"
    wait_for "its end" is_idle
    expect_like "${pair%|*}" "*cannot download*${pair#*|}*" "$(< "$report")"
  done
  stop node KILL
}

# start_worker AGENT_FLAGS: an agent that does not depend on a pool. The handler's flags are "$@".
start_worker() {
  invoke "HODEI_DATA_DIR=\$HOME/data exec $work/bin/hodei-agent --server 127.0.0.1:$port --token $(token agent) --capacity 4 $1"
}
run() { timeout "$wait_timeout" "${user[@]}" hodei-node job run "$@" 2>&1 < /dev/null; }
# Leaves a daemon without an environment, which has a child, and a name that is not UTF-8.
daemon="(env -i setsid sh -c 'printf \"\\377\" > /proc/self/comm; sleep 1000 & wait' > /dev/null 2>&1 &); sleep 0.5"

test_agent() {
  local job first said victims
  start_pool "$config" --max 1
  hodei pool remove pool > /dev/null
  start_worker '"$@"'
  expect_like "a job's environment" '*test, none, /tmp/hodei/*' "$(run -- sh -c 'echo $STAGE, ${AWS_SECRET_ACCESS_KEY-none}, $PWD')"
  expect "slots" 1 "$(hodei worker list --output json | jq '.[0].capacity.slots')"
  echo data > "$work/shared/input"
  said=$(run --input-file "$work/shared/input" --output-file copy --fetch "$work/home/fetched" -- cp input copy) ||
    die "$said"
  expect "files" data "$(< "$work/home/fetched/copy")"
  run -- sh -c "$daemon" > /dev/null
  expect "processes after the job's end" 0 "$(sleepers)"

  job=$(hodei job submit --output quiet -- sh -c \
    "(setsid sh -c 'trap \"touch $work/shared/checkpoint; exit\" TERM; sleep 1000 & wait' &); $daemon; exec sleep 1000")
  wait_for "the job's processes" has_sleepers 3
  expect "job exec" hello "$(hodei job exec "$job" -- echo hello < /dev/null)"
  hodei job cancel "$job" > /dev/null
  hodei job wait "$job" > /dev/null 2>&1 || true
  expect "processes after a cancellation" 0 "$(sleepers)"
  [[ -e $work/shared/checkpoint ]] || die "an orphan got no SIGTERM"

  # The job kills its watchdog, and then its guardian too.
  for victims in '$PPID' '$(cut -d" " -f4 /proc/$PPID/stat) $PPID'; do
    run --retry-infrastructure 0 -- sh -c "$daemon; set -- $victims; kill -STOP \$*; kill -KILL \$*; exec sleep 1000" > /dev/null && die "the job has succeeded"
    expect "processes after the death of $victims" 0 "$(sleepers)"
  done
  expect_like "the next job" '*hello*' "$(run -- echo hello)"
  # The job kills its agent.
  hodei job submit --retry-infrastructure 0 -- sh -c "$daemon; parent() { cut -d' ' -f4 /proc/\$1/stat; }
    kill -KILL \$(parent \$(parent \$PPID)); exec sleep 1000" > /dev/null
  wait_for "the end of the invocation" is_idle
  expect "processes after the agent's death" 0 "$(sleepers)"
  expect_extensions

  first=$(count)
  start_worker '--ends-in 20s'
  hodei job submit -- touch "$work/shared/unasked" > /dev/null
  wait_for "the end of an agent without --function" has_ended "$first"
  [[ ! -e $work/shared/unasked ]] || die "the agent has tolerated EPERM unasked"
}

# With prctl, --function kills nothing but the job's processes. Without it, the agent does not start as root.
test_strangers() {
  local job
  start_pool "$config" --max 1
  hodei pool remove pool > /dev/null
  start agent "${user[@]}" hodei-agent --function --server "127.0.0.1:$port" --token "$(token agent)" --data-dir "$work/home/agent"
  job=$(hodei job submit --output quiet -- sh -c "$daemon; until [ -e $work/shared/go ]; do sleep 0.1; done")
  wait_for "the job's daemon" has_sleepers 1
  "${user[@]}" setsid --fork sh -c "echo \$\$ > $work/shared/stranger; exec sleep 1000"
  wait_for "the stranger" has_sleepers 2
  touch "$work/shared/go"
  hodei job wait "$job" > /dev/null
  expect "who survives" "$(< "$work/shared/stranger")" "$(pgrep --full '^sleep 1000$')"
  kill "$(< "$work/shared/stranger")"
  stop agent
  expect_like "root without prctl" '*--function: *must not run as root' \
    "$(python3 "$lambda_source/without-prctl.py" "$work/bin/hodei-agent" --function --data-dir "$work/unused" 2>&1)"
}

# Each event arrives three times. One copy becomes the worker, and all end soon after the job.
test_duplicates() {
  local first
  first=$(count)
  lambda_faults '{"copies": 3}'
  start_pool "$config" --max 1 --idle 1s --label aws-variables=pass
  run --pool pool -- sh -c "echo \$AWS_SECRET_ACCESS_KEY >> $work/shared/runs" > /dev/null
  wait_for "the end of all copies" is_idle
  expect "runs" of-the-role "$(< "$work/shared/runs")"
  expect "copies that ended within a minute" 3 "$(lambda_state ".invocations[$first:] | map(select(.seconds < 60)) | length")"
  lambda_faults '{}'
  expect_like "provider check" '*lambda works' "$(hodei provider check lambda)"
  wait_for "the end of its invocation" is_idle
}

# The handler ends a stuck agent before the deadline. If the handler is stuck too, Lambda kills all, and the job runs elsewhere.
test_deadline() {
  local first
  first=$(count)
  config=$brief invoke 'sleep 1000'
  start_pool "$brief" --max 1 --idle 1s
  run --pool pool --retry-infrastructure 1 -- sh -c "mkdir $work/shared/frozen || exit 0
    pid=\$\$; for _ in watchdog guardian agent handler; do pid=\$(cut -d' ' -f4 /proc/\$pid/stat); kill -STOP \$pid; done
    sleep 1000" > /dev/null
  wait_for "the end of all invocations" is_idle
  expect "the stuck agent" '{"exit_code": 143}' "$(invocation "$first" response)"
  expect "the stuck handler" killed "$(invocation $((first + 1)) response)"
  expect "leftover processes" 0 "$(sleepers)"
}

# An idle worker does not wait for the function's 900 s.
test_lost_cluster() {
  start_pool "$config" --max 1 --idle 1h --jobs-per-worker 0
  run --pool pool -- true > /dev/null
  stop node KILL
  wait_for "the end of the invocation" is_idle
  expect "the agent's exit" '{"exit_code": 69}' "$(invocation -1 response)"
}

test_manual() {
  local mib
  mib=$(manual_block 'workers/clouds#Lambda' 1 | grep -oP -- '--memory-size \K[0-9]+')
  lambda_api lambda update_function_configuration "{\"FunctionName\": \"hodei\", \"MemorySize\": $mib}"
  start_empty_cluster
  manual_config="endpoint=$lambda_endpoint" follow_manual 'workers/clouds#Lambda' 1
  wait_for "the end of all invocations" is_idle
  stop node KILL
  lambda_api lambda update_function_configuration '{"FunctionName": "hodei", "MemorySize": 4096}'
}

fault() {
  case $1 in
    throttle) fail invocations TooManyRequestsException 429 ;;
    lose) fail invocations ServiceException 500 '"after": true' ;;
    none) lambda_faults '{}' ;;
  esac
}
fault_count() {
  case $1 in
    throttle) lambda_state '.errors.TooManyRequestsException // 0' ;;
    lose) lambda_state '.errors.ServiceException // 0' ;;
    evict) lambda_state '.invocations | map(select(.timeout == 30 and .seconds >= 22)) | length' ;;
  esac
}
# Lambda takes a worker away only at its time limit, which comes by itself.
evict() { :; }
test_proof() { prove "$brief" --max 3 --cpu 1 --memory 1GiB --jobs-per-worker 0 --idle 1s --start-within 30s; }

run_steps suite requests errors handler download agent strangers duplicates deadline lost_cluster manual proof
