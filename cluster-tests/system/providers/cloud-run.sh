#!/usr/bin/env bash
# Tests deploy/providers/cloud-run through the official SDK, on an emulator whose tasks run real agents (cloud-run/cloud.py). Needs root,
# and takes about seven minutes. Loopback is its only network.
#
# usage: cluster-tests/system/providers/cloud-run.sh [STEP…]     steps: see the last line
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/providers/common/lib.sh
. cluster-tests/system/providers/common/proof.sh

# `nobody` runs the provider, and may not reach a Python or a repository in a home directory.
need /usr/bin/python3 python3
PATH=/usr/bin:$PATH need_venv "$target/cloud-run-test" cluster-tests/system/providers/cloud-run/requirements.txt
need_programs
isolate
prepare cloud-run
mkdir "$work/venv" "$work/cloud"
mount --bind "$target/cloud-run-test" "$work/venv"
sed --in-place "1c #!$work/venv/bin/python3" "$work/providers/cloud-run"
unset_variables GOOGLE_ GCE_ CLOUDSDK_
export NO_GCE_CHECK=true no_proxy='*'

endpoint=http://127.0.0.1:$((port + 1))
config="project=example region=europe-west1 template=hodei endpoint=$endpoint"
start_ready cloud "$work/venv/bin/python3" cluster-tests/system/providers/cloud-run/cloud.py "$work/cloud" $((port + 1))

post() { curl --silent --show-error --fail-with-body --data "$(jq --null-input "$2")" "$endpoint/$1" > /dev/null; }
inventory() { curl --silent --show-error --fail "$endpoint/inventory" | jq --raw-output "$1"; }
# template NAME JQ_FIELDS: a Job that is never executed.
template() {
  post "v2/projects/example/locations/europe-west1/jobs?jobId=$1" '{labels: {team: "web"}, template: {taskCount: 5,
    template: ({containers: [{image: "base"}], serviceAccount: "jobs@example"} + {'"$2"'})}}'
}
# job WORKER JQ_FILTER, fail METHOD CODE STATUS MESSAGE
job() { inventory ".jobs[] | select(.labels.\"hodei-worker\" == \"$1\") | $2"; }
fail() { post faults "{errors: [{method: \"$1\", code: $2, status: \"$3\", message: \"$4\"}]}"; }
nothing_runs() { [[ $(inventory '.running | length') == 0 ]]; }
has_ended() { [[ $(job "$1" .latestCreatedExecution.completionStatus) == [125] ]]; }

fault() {
  case $1 in
    throttle) fail create_job 429 RESOURCE_EXHAUSTED "Quota exceeded: write requests per minute" ;;
    lose) post faults '{errors: [{method: "create_job", lose: true}]}' ;;
    none) post faults '{}' ;;
  esac
}
fault_count() { inventory ".counts.$1 // 0"; }
evict() { post end '{message: "The instance was taken away.", signal: "TERM"}'; }
billed() { inventory '(.jobs | keys[] | select(startswith("hodei-"))), .running[]'; }

template hodei 'vpcAccess: {networkInterfaces: [{subnetwork: "workers"}]}'

test_requests() {
  local key
  expect_like "an unknown key" 'refused: config: zone=a: *' "$(config="$config zone=a" call list)"
  expect_like "a path" 'refused: config: region=a/b: *' "$(config=${config/europe-west1/a/b} call list)"
  expect_like "a time limit" 'refused: config: time_limit=169h: *' "$(config="$config time_limit=169h" call list)"
  expect_like "a secret" 'refused: secret: *' "$(call list '{secret: "{\"type\": \"external_account\"}"}')"
  key=$("$work/venv/bin/python3" -c 'from cryptography.hazmat.primitives import asymmetric, serialization as s
print(asymmetric.rsa.generate_private_key(65537, 2048).private_bytes(s.Encoding.PEM, s.PrivateFormat.PKCS8, s.NoEncryption()).decode())' |
    jq --raw-input --slurp "{private_key: ., client_email: \"node@example\", token_uri: \"$endpoint/token\"}")
  expect "a valid secret" '[]' "$(call list "{secret: ($key | tojson)}")"
  expect_like "no credentials" 'not_allowed: no valid credentials*' "$(GOOGLE_APPLICATION_CREDENTIALS=/none config=${config% *} call list)"
  expect_like "no template" 'refused: 404 NOT_FOUND*' "$(config=${config/=hodei/=none} create a)"
  template editor 'serviceAccount: ""'
  expect_like "the default account" 'refused: *default service account*' "$(config=${config/=hodei/=editor} create a)"
  template appspot 'serviceAccount: "example@appspot.gserviceaccount.com"'
  expect_like "that of App Engine" 'refused: *default service account*' "$(config=${config/=hodei/=appspot} create a)"
  expect_like "ARM" 'wrong_architecture: *' "$(create a 'architecture: "aarch64"')"
  expect_like "a GPU" 'no_gpu: *' "$(create a 'gpus: 1')"
  expect_like "a size" 'unschedulable: *9 CPUs*' "$(create a 'cpu_millis: 9000')"
  expect_like "a long script" 'refused: *32768 bytes*' "$(create a 'bootstrap: ("#" * 32769)')"
  expect_like "a registry" 'image_denied: *' "$(create a 'image: "foreign.example/debian"')"
  expect "destroying the template" null "$(call destroy '{id: "hodei"}')"
  expect "the template" true "$(inventory '.jobs | has("hodei")')"
  nothing_is_billed
}

test_shapes() {
  local named limits='.template.template.containers[0].resources.limits | "\(.cpu) \(.memory)"'
  post faults '{queue: true, page_size: 1}'
  create wide 'cpu_millis: 3000' > /dev/null
  expect "memory for the CPUs" '4 2048Mi' "$(job wide "$limits")"
  create disk 'storage_bytes: 5368709120' > /dev/null
  expect "CPUs for memory and storage" '2 6272Mi' "$(job disk "$limits")"
  expect "what the template sets, and what not" 'web jobs@example workers base 1 0 86400s' "$(job disk '[.labels.team, (.template |
    (.template | .serviceAccount, .vpcAccess.networkInterfaces[0].subnetwork, .containers[0].image), .taskCount,
    (.template | .maxRetries, .timeout))] | join(" ")')"
  named=$(create named 'provider: "Google.EU"' | jq '{provider: "Google.EU", id}')
  expect "all pages" 'disk wide' "$(call list | jq --raw-output 'map(select(.phase == "created").worker) | sort | join(" ")')"
  expect "a name that is no label" null "$(call destroy "$named")"
  expect "stop while it is queued" null "$(call stop "$(state wide '{id}')")"
  destroy disk
  nothing_is_billed
  fault none
}

test_errors() {
  local row kind code status message
  for row in 'throttled 429 RESOURCE_EXHAUSTED Quota exceeded: requests per minute' 'quota 429 RESOURCE_EXHAUSTED Quota exceeded: jobs' \
    'quota 400 INVALID_ARGUMENT Quota violated: CPUs' 'not_allowed 403 PERMISSION_DENIED No' 'unreachable 503 UNAVAILABLE Later'; do
    read -r kind code status message <<< "$row"
    fail create_job "$code" "$status" "$message"
    expect "$message" "$kind: $code $status: $message" "$(create a)"
  done
  fail list_jobs 404 NOT_FOUND "No such location"
  expect_like "list without an answer" 'refused: *' "$(call list)"
  expect_like "no endpoint" 'unreachable: *' "$(config=${config/:$((port + 1))/:$((port + 2))} call status '{worker: "a"}')"
  fault lose
  expect_like "a lost answer" 'unreachable: *' "$(create lost)"
  expect_like "a repeated create" '*"running"*' "$(create lost)"
  expect "containers" 1 "$(inventory '.running | length')"
  fail cancel_execution 403 PERMISSION_DENIED "No permission"
  destroy lost
  wait_for "the end of the container" nothing_is_billed
  fault none
}

test_exits() {
  local exit='"\(.exit_code) \(.failure) \(.out_of_memory // false)"'
  create missing 'image: "missing"' > /dev/null
  expect "a missing image" '143 image_missing false' "$(state missing "$exit")"
  create corrupt 'image: "corrupt"' > /dev/null
  expect "an unknown failure of the Job" '143 start_timeout false' "$(state corrupt "$exit")"
  bootstrap='kill -USR1 $$' create crashed > /dev/null
  wait_for "a crash" has_ended crashed
  expect "a signal" '138 agent_failed false' "$(state crashed "$exit")"
  create hungry > /dev/null
  wait_for "the container" has hungry '.phase == "running"'
  post end '{message: "The configured memory limit was reached.", signal: "KILL"}'
  wait_for "its end" has_ended hungry
  expect "too little memory" '137 agent_failed true' "$(state hungry "$exit")"
  config="$config time_limit=1s" create stuck > /dev/null
  wait_for "the timeout, without a cluster" has_ended stuck
  fail list_entries 403 PERMISSION_DENIED "No permission"
  expect "a timeout" '143 start_timeout false' "$(state stuck "$exit")"
  fault none
  destroy missing corrupt crashed hungry stuck
  nothing_is_billed
}

# One worker runs both jobs, and takes the second between SIGTSTP and SIGCONT.
test_maintenance() {
  local held
  start_pool "$config" --max 1 --fixed-size --cpu 2 --memory 1GiB --jobs-per-worker 0 --idle 1s
  held=$(hodei job submit --output quiet --image tools --retries 0 --retry-infrastructure 0 -- \
    sh -c "echo \$IMAGE \$PWD \${HODEI_BOOTSTRAP:-}\${HODEI_TOKEN:-} >> $work/runs; until [ -e $work/migrated ]; do sleep 0.1; done")
  wait_for "the first job" test -s "$work/runs"
  post signal '{signal: "TSTP"}'
  hodei job wait --timeout 1m "$(hodei job submit --output quiet --image tools -- true)" > /dev/null || die "SIGTSTP suspends the agent"
  post signal '{signal: "CONT"}'
  touch "$work/migrated"
  hodei job wait --timeout 1m "$held" > /dev/null || die "the job has failed: $(hodei job get "$held")"
  expect "one run, in the image's environment" 'tools /usr' "$(cat "$work/runs")"
  wait_for "the end of the worker" nothing_is_billed
  expect_like "provider check" '*works*' "$(hodei provider check cloud-run)"
  wait_for "the end of the check's worker" nothing_is_billed
}

# The task outlasts its first worker's time limit, and on the second ignores SIGTERM until the platform kills the container.
test_time_limit() {
  start_pool "$config time_limit=25s" --max 1 --idle 1s
  submit_array 1 "case \$(wc -l < $work/started) in 1) sleep 1000 ;; 2) trap '' TERM; sleep 1000 ;; esac"
  wait_for "the second attempt" has_started 2
  evict
  expect_array 1
  wait_for "the end of all workers" nothing_is_billed
}

test_dead_cluster() {
  start_pool "$config time_limit=15s" --max 1
  submit_array 1 "sleep 1000"
  wait_for "the task" has_started 1
  stop node KILL
  wait_for "the end of the container" nothing_runs
  for id in $(billed); do curl --silent --fail --request DELETE "$endpoint/v2/$(inventory ".jobs.\"$id\".name")" > /dev/null; done
}

test_failed_start() {
  expect_cause_of_failed_start
  wait_for "the end of the worker" nothing_is_billed
  stop node KILL
}

# The emulator's images have no programs of their own.
test_manual() {
  start_empty_cluster
  manual_config="endpoint=$endpoint" follow_manual 'workers/clouds#Cloud Run' 1 -e s/PROJECT/example/ -e 's/-- cargo /-- uname /'
  wait_for "the end of all workers" nothing_is_billed
  stop node KILL
}

test_proof() { prove "$config" --max 3 --fixed-size --cpu 4 --memory 1GiB --idle 1s; }

run_steps suite requests shapes errors exits maintenance time_limit dead_cluster failed_start manual proof
