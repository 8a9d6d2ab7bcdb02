#!/usr/bin/env bash
# Tests deploy/providers/azure-vm through the Azure SDK on an emulator, whose VMs run their custom data on this machine. Needs root, and
# takes about ten minutes. It has no network but loopback.
#
# usage: cluster-tests/system/providers/azure-vm.sh [STEP…]     steps: see the last line
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/providers/common/lib.sh
. cluster-tests/system/providers/common/proof.sh

need_root "to run VMs in namespaces"
need_all curl:curl jq:jq setpriv:util-linux /usr/bin/python3:python3 pkill:procps mount:mount
# `nobody` must be able to run its interpreter.
PATH=/usr/bin:$PATH need_venv "$target/azure-vm-test" cluster-tests/system/providers/azure-vm/requirements.txt
need_programs
isolate
prepare azure-vm
# `nobody` may have no access to the checkout.
mkdir "$work/venv" "$work/azure"
mount --bind -o ro "$target/azure-vm-test" "$work/venv"
unset_variables AZURE_ IDENTITY_ MSI_
export AZURE_TOKEN_CREDENTIALS=EnvironmentCredential no_proxy=127.0.0.1
user+=(PATH="$work/venv/bin:$work/bin:/usr/bin:/bin")

url=http://127.0.0.1:$((port + 1))
group=/subscriptions/s/resourceGroups/workers/providers
gallery=/subscriptions/t/resourceGroups/images/providers/Microsoft.Compute/galleries/g/images/data
config="endpoint=$url metadata_url=$url subscription=s resource_group=workers location=westeurope size=Standard_D2s_v5
  image=Debian:debian-12:12:latest subnet=$group/Microsoft.Network/virtualNetworks/n/subnets/s
  identity=$group/Microsoft.ManagedIdentity/userAssignedIdentities/worker"

emulator() { curl --silent --show-error --noproxy '*' "$url/$1" "${@:2}"; }
faults() { emulator faults --fail --data "$1"; }
billed() { emulator billed --fail; }
evict() { emulator evict --fail --data ''; }
fault() {
  case $1 in
    throttle) faults '{"errors": [{"call": "PUT", "status": 429, "code": "OperationNotAllowed"}]}' ;;
    lose) faults '{"errors": [{"call": "PUT", "status": 0}]}' ;;
    none) faults '{}' ;;
  esac
}
fault_count() {
  jq --slurp --arg fault "$1" 'map(select({throttle: (.status == 429), lose: (.status == 0), evict: .evicted}[$fault])) | length' \
    "$work/azure/events"
}

: > "$work/azure/events"
start azure "$work/venv/bin/python" cluster-tests/system/providers/azure-vm/cloud.py "$work/azure" $((port + 1))
defer stop azure
wait_for "the emulator" fault none

# with KEY=VALUE…: $config with these settings.
with() {
  local word
  for word in $config; do [[ " $*" == *" ${word%%=*}="* ]] || printf '%s ' "$word"; done
  say "$*"
}
# fail CALL STATUS CODE [MORE_FIELDS]
fail() { faults "{\"boot\": false, \"errors\": [{\"call\": \"$1\", \"status\": $2, \"code\": \"$3\" ${4:+, $4}}]}"; }
last_put() { jq --slurp --compact-output "map(select(.call | startswith(\"PUT\"))) | last.body | $1" "$work/azure/requests"; }
has_printed() { grep -qF "$2" "$work/azure/hodei-worker-$1/console"; }
listed() { call list | jq --raw-output "$1"; }
remove() {
  local worker
  faults '{}'
  for worker; do expect "destroy $worker" null "$(call destroy "{id: \"hodei-worker-$worker\"}")"; done
  wait_for "the end of $*" nothing_is_billed
}

test_conformance() {
  faults '{}'
  test_suite --no-output
  wait_for "the end of all VMs" nothing_is_billed
}

test_requests() {
  local setting
  expect "describe" '{"images": false, "list": true}' "$(config='' call describe)"
  expect_like "no identity" 'refused: config: identity= is missing' "$(config=${config%identity=*} call list)"
  for setting in zone=1 spot=yes public_ip=1 subnet=s identity=worker image=debian "image=$gallery" size=Standard_X1; do
    expect_like "$setting" "refused: config: ${setting%%=*}*" "$(config=$(with "$setting") create a)"
  done
  expect_like "a secret" 'refused: secret: *' "$(call list '{secret: "key"}')"
  expect "a valid secret" '[]' "$(call list '{secret: "tenant:client:se~cr:et\n"}')"
  expect_like "no credentials" 'not_allowed: *' "$(config=$(with "endpoint=${url/http/https}") call list | tail -n 1)"
  expect_like "a resource group" 'refused: *' "$(config=$(with resource_group=none) call list)"
  expect_like "a subscription" 'refused: SubscriptionNotFound*' "$(config=$(with subscription=none) call status '{worker: "a"}')"
  expect_like "an image" 'image_denied: *' "$(create a 'image: "debian"')"
  expect_like "a size" 'unschedulable: *8 vCPUs*Standard_D2s_v5*' "$(create a 'cpu_millis: 8000')"
  expect_like "a restricted size" 'unschedulable: *subscription*' "$(config=$(with size=Standard_D2s_v4) create a)"
  expect_like "too much custom data" 'refused: *65535' "$(bootstrap="# $(printf '%065535d' 0)" create a)"
  nothing_is_billed || die "a refused request has created a VM"
}

test_shapes() {
  local change config=$config vm="${group#/}/Microsoft.Compute/virtualMachines/x?api-version=1"
  config=$(with size=Standard_D2s_v5,Standard_D2ps_v5,Standard_E8-2s_v5,Standard_D4s_v5,Standard_NC4as_T4_v3)
  faults '{"boot": false, "page_size": 1}'
  expect_like "usable cores" '*Standard_D4s_v5*"created"*' "$(create wide 'cpu_millis: 3000')"
  expect "the newest image" '"0.10.0"' "$(last_put .properties.storageProfile.imageReference.version)"
  expect_like "ARM" '*Standard_D2ps_v5*' "$(create arm 'architecture: "aarch64"')"
  config=$(with "image=$gallery/versions/1.0.0" public_ip=yes spot=only)
  expect_like "a GPU" '*spot Standard_NC4as_T4_v3*' "$(create gpu 'gpus: 1, storage_bytes: 107374182400')"
  expect "the OS disk" 140 "$(last_put .properties.storageProfile.osDisk.diskSizeGB)"
  expect "a VM, three disks, a NIC and an address" 6 "$(billed | grep -c gpu)"
  expect "all pages, stopped while they are created" 'arm gpu wide' "$(listed 'map(select(.phase == "created").worker) | join(" ")')"
  for change in '.properties.storageProfile.osDisk.delete_option = "Delete"' '.properties.evictionPolicy = "Destroy"' 'del(.location)'; do
    expect_in "the emulator, with $change" InvalidParameter "$(emulator "$vm" --request PUT --data "$(last_put "$change")")"
  done
  expect_like "a marketplace image with a plan" '*"created"*' "$(config=$(with image=Debian:debian-12:12:0.9.0) create plan 'storage_bytes: 1')"
  expect "its OS disk" 151 "$(last_put .properties.storageProfile.osDisk.diskSizeGB)"
  remove wide arm gpu plan
}

test_errors() {
  local status code kind
  while read -r status code kind; do
    fail PUT "$status" "$code"
    expect_like "$code" "$kind: $code*" "$(create a)"
  done << END
429 OperationNotAllowed throttled
409 SkuNotAvailable unschedulable
400 PublicIPCountLimitReached quota
403 LinkedAuthorizationFailed not_allowed
401 ExpiredAuthenticationToken not_allowed
400 InvalidParameter refused
500 InternalServerError unreachable
END
  fail GET 503 ServiceUnavailable
  expect_like "list during an outage" 'unreachable: *' "$(call list)"
  expect_like "no endpoint" 'unreachable: *' "$(config=$(with "endpoint=http://127.0.0.1:$((port + 2))") call status '{worker: "a"}')"
  fail PUT 409 OperationNotAllowed '"if": "Spot", "message": "exceeding approved LowPriorityCores quota"'
  expect_like "only spot" 'quota: *' "$(config=$(with spot=only) create a)"
  expect_like "the fall-back" '*on-demand*' "$(config=$(with spot=prefer) create fallback)"
  faults '{"creation_fails": "AllocationFailed"}'
  create failed > /dev/null
  wait_for "the failure" has failed '.phase == "exited"'
  expect "a failure after the response" 'exited 143 unschedulable' "$(state failed '"\(.phase) \(.exit_code) \(.failure)"')"
  faults '{"boot": false, "creation_fails": "AllocationFailed", "only_if": "Spot|Regular Standard_D2s"}'
  expect_like "the fall-back after failed allocations" '*on-demand Standard_D4s_v5*' \
    "$(config=$(with spot=prefer size=Standard_D2s_v5,Standard_D4s_v5) create late)"
  remove fallback failed late
}

test_lost_answer() {
  fail PUT 0 ''
  expect_like "a lost response" 'unreachable: *' "$(create lost)"
  expect_like "a repeated create" '*"created"*' "$(bootstrap=true create lost)"
  expect "VMs" 1 "$(billed | grep -c ': VM')"
  remove lost
}

# Spot VMs find no host. A repeated `create` finds the second one failed, and its first polls are throttled.
test_resumption() {
  local config=$config started=$SECONDS no_spot='"boot": false, "creation_fails": "AllocationFailed", "only_if": "Spot"'
  config=$(with spot=prefer size=Standard_D2s_v5,Standard_D4s_v5)
  : > "$work/azure/requests"
  faults "{$no_spot"', "errors": [{"call": "PUT", "if": "D4s", "status": 0}]}'
  expect_like "a lost response" 'unreachable: *' "$(create resumed)"
  wait_for "the failure" has resumed '.phase == "exited"'
  faults "{$no_spot"', "errors": [{"call": "GET .*-resumed$", "status": 429, "code": "OperationNotAllowed", "only": [2, 3]}]}'
  expect_like "the next offer" '*on-demand Standard_D2s_v5*' "$(create resumed)"
  expect "requests for the first offer" 1 "$(grep -c '"PUT .*D2s.*"Spot"' "$work/azure/requests")"
  (($(grep -c '"GET .*-resumed"' "$work/azure/requests") <= 10 + (SECONDS - started) / 5)) || die "Azure would throttle these polls"
  remove resumed
}

# cloud-init runs the per-boot scripts again when its unit is restarted.
test_reboot() {
  local bootstrap='cloud-init status --wait; /var/lib/cloud/scripts/per-boot/hodei-worker; [ -e ended ] || echo busy; exec sleep 1000'
  faults '{}'
  create rebooted > /dev/null
  wait_for "the VM to outlast a restart of cloud-init" has_printed rebooted busy
  emulator reset/hodei-worker-rebooted --fail --data ''
  wait_for "the VM to delete itself" nothing_is_billed
}

# There is no cluster, and nothing calls the provider after `create`.
test_self_deletion() {
  local config=$config bootstrap='echo ready; exec sleep 1000'
  config=$(with public_ip=yes)
  faults '{"errors": [{"call": "VM DELETE .*-exits$", "status": 503, "code": "ServiceUnavailable"}]}'
  bootstrap='exit 7' create exits > /dev/null
  create crashes > /dev/null
  config=$(with spot=only) bootstrap="trap 'echo drained; exit' TERM; echo ready; sleep 1000 & wait" create evicted > /dev/null
  wait_for "an exit" has_printed exits 'exit status 7'
  local exited=$SECONDS
  wait_for "a failed deletion" has_printed exits 503
  ((SECONDS - exited > 30)) || die "a failed VM has not kept its diagnostics"
  faults '{}'
  wait_for "an agent" has_printed crashes ready
  wait_for "an agent" has_printed evicted ready
  evict
  wait_for "the drain" has_printed evicted drained
  expect "the eviction of another VM" '' "$(grep evicted "$work/azure/hodei-worker-crashes/console" || true)"
  emulator reset/hodei-worker-crashes --fail --data ''
  wait_for "the VMs to delete themselves" nothing_is_billed
}

test_outage_at_boot() {
  faults '{"errors": [{"call": "VM DELETE", "status": 503, "code": "ServiceUnavailable"}]}'
  bootstrap='echo ready' create patient > /dev/null
  wait_for "a minute of probes" awk '/error: 503/ { n++ } END { exit n < 6 }' "$work/azure/hodei-worker-patient/console"
  faults '{}'
  wait_for "the agent" has_printed patient ready
  wait_for "the VM to delete itself" nothing_is_billed
}

test_stopped() {
  local bootstrap='echo last words; exit 7'
  faults '{"errors": [{"call": "VM DELETE", "status": 403, "code": "AuthorizationFailed"}]}'
  create unauthorized > /dev/null
  config=$(with identity=none) create anonymous > /dev/null
  config=$(with identity=none) bootstrap=true create drained > /dev/null
  wait_for "an end that is no failure of the agent" has drained '.failure == "start_timeout"'
  wait_for "a failed start" has anonymous '.phase == "exited"'
  expect "its end" '7 agent_failed: last words' "$(state anonymous '"\(.exit_code) \(.failure): \(.output[-1])"')"
  wait_for "a failed start" has unauthorized '.phase == "exited"'
  expect_like "a missing role" 'not_allowed: the VM cannot delete itself*' "$(state unauthorized '"\(.failure): \(.message)"')"
  ! has_printed unauthorized 'last words' || die "an agent has run on a VM that cannot delete itself"
  wait_for "three power-offs" eval '[[ $(listed "map(.phase)[]" | grep -c exited) == 3 ]]'
  faults '{"no_power_state": true}'
  expect "no power states" '[null,null,null]' "$(listed 'map(.phase) | tojson')"
  emulator reset/hodei-worker-unauthorized --fail --data ''
  # The VM has the permission now, and deletes itself at its next boot.
  remove anonymous drained
}

test_failed_deletion() {
  faults '{"boot": false, "deletion_fails": true, "age": 1000}'
  create stuck > /dev/null
  destroy stuck
  wait_for "the failure" has stuck '.phase == "exited" and (.message | contains("InternalOperationError"))'
  faults '{}'
  call list > /dev/null
  wait_for "another deletion" nothing_is_billed
}

# Neither a failed extension nor maintenance that is days away ends a VM.
test_survival() {
  local bootstrap="trap 'echo drained; exit' TERM; echo ready; sleep 1000 & wait"
  faults '{"age": 1000, "maintenance_in": 200000}'
  create busy > /dev/null
  wait_for "the agent" has_printed busy ready
  wait_for "three announcements" awk '/announced/ { n++ } END { exit n < 3 }' "$work/azure/events"
  emulator fail/hodei-worker-busy --fail --data ''
  expect "the list" running "$(listed '.[].phase')"
  faults '{"no_power_state": true}'
  expect "the list without power states" null "$(listed '.[].phase')"
  expect_like "the status" 'running *VMExtensionProvisioningError*' "$(state busy '"\(.phase) \(.message)"')"
  ! has_printed busy drained || die "the agent was stopped"
  faults '{"maintenance_in": 60}'
  wait_for "the drain" has_printed busy drained
  wait_for "the VM to delete itself" nothing_is_billed
}

test_failed_start() {
  faults '{}'
  expect_cause_of_failed_start
  wait_for "the end of the VM" nothing_is_billed
  stop node KILL
}

# shellcheck disable=SC2034
test_manual() {
  local SUBSCRIPTION=s SUBNET=$group/Microsoft.Network/virtualNetworks/n/subnets/s
  local IDENTITY=$group/Microsoft.ManagedIdentity/userAssignedIdentities/worker
  faults '{}'
  start_empty_cluster
  manual_config="endpoint=$url metadata_url=$url" follow_manual 'workers/clouds#Azure' 1
  hodei pool remove azure > /dev/null
  wait_for "the end of all VMs" nothing_is_billed
  stop node KILL
}

test_proof() { prove "$(with size=Standard_D4s_v5 spot=prefer public_ip=yes)" --max 3 --fixed-size --cpu 4 --memory 1GiB --idle 1s; }

run_steps requests shapes errors lost_answer resumption reboot self_deletion outage_at_boot stopped failed_deletion survival conformance \
  failed_start manual proof
