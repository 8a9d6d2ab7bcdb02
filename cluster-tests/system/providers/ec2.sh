#!/usr/bin/env bash
# Tests deploy/providers/ec2 on moto, whose instances run their user data on this machine. Needs root, and takes about five minutes.
# Loopback is its only network.
#
# usage: cluster-tests/system/providers/ec2.sh [STEP…]     steps: see the last line
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/providers/common/lib.sh
. cluster-tests/system/providers/common/proof.sh
. cluster-tests/system/providers/ec2/ec2.sh

prepare ec2
ec2_install
isolate
defer ec2_stop
ec2_start "$work/ec2" $((port + 1))
config=$ec2_config

# fail ACTION CODE [MORE_FIELDS]
fail() { ec2_faults "{\"boot\": false, \"errors\": [{\"action\": \"$1\", \"code\": \"$2\" ${3:+, $3}}]}"; }
last_launch() { jq --slurp --raw-output "map(select(.Action == \"RunInstances\")) | last | $1" "$work/ec2/requests"; }
live() { ec2_api describe_instances '{}' | jq --raw-output '.Reservations[].Instances[] | select(.State.Name != "terminated").InstanceId'; }
nothing_is_left() {
  local ids
  ids=$(live) && [[ -z $ids ]]
}

test_requests() {
  expect_like "an unknown key" 'refused: config: zone=a: *' "$(config="$config zone=a" call list)"
  expect_like "a market" 'refused: config: spot: *' "$(config="$config spot=yes" call list)"
  expect_like "a notice" 'refused: config: notice_url: *' "$(config=${config/notice_url=http/notice_url=ftp} call list)"
  expect "the description" '{"images": false, "list": true}' "$(config='' call describe)"
  expect_like "a secret" 'refused: secret: *' "$(call list '{secret: "key"}')"
  expect_like "a valid secret" '\[*' "$(AWS_ACCESS_KEY_ID='' call list '{secret: "key:secret\n"}')"
  expect_like "no credentials" 'not_allowed: no AWS credentials*' "$(AWS_ACCESS_KEY_ID='' call list)"
  expect_like "a template" 'refused: *NotFound*' "$(config=${config/=hodei/=none} create a)"
  ec2_template spot 'InstanceMarketOptions: {MarketType: "spot"}'
  expect_like "a template for spot" 'refused: *spot=*' "$(config=${config/=hodei/=spot} create a)"
  expect_like "an image" 'image_denied: *debian*' "$(create a 'image: "debian"')"
  expect_like "no agent" 'wrong_architecture: *' "$(create a 'bootstrap: null')"
  expect_like "a size" 'unschedulable: *8 vCPUs*m5.large*' "$(create a 'cpu_millis: 8000')"
  nothing_is_left || die "a refused request has launched an instance"
}

test_shapes() {
  local config="$config instance_type=m5.large,m6g.large,m5.2xlarge,g4dn.xlarge"
  ec2_faults '{"boot": false}'
  expect_like "a booting instance" '*"created"*m5.2xlarge*pending*' "$(create wide 'cpu_millis: 3000')"
  expect_like "ARM" '*m6g.large*' "$(create arm 'architecture: "aarch64"')"
  expect_like "a GPU" '*g4dn.xlarge*' "$(create gpu 'gpus: 1, storage_bytes: 107374182400')"
  expect_like "the root volume" '1??' "$(last_launch '."BlockDeviceMapping.1.Ebs.VolumeSize"')"
  ec2_faults '{"page_size": 1}'
  expect_like "all pages" 'arm gpu wide' "$(call list | jq --raw-output 'map(select(.phase == "created").worker) | sort | join(" ")')"
  destroy wide arm gpu
}

test_errors() {
  local pair subnets
  for pair in VcpuLimitExceeded:quota InsufficientInstanceCapacity:unschedulable RequestLimitExceeded:throttled \
    UnauthorizedOperation:not_allowed InvalidAMIID.NotFound:refused; do
    fail RunInstances "${pair%:*}"
    expect_like "${pair%:*}" "${pair#*:}: RunInstances: ${pair%:*}*" "$(create a)"
  done
  fail DescribeInstances Unavailable '"status": 503'
  expect_like "list during an outage" 'unreachable: *' "$(call list)"
  expect_like "no endpoint" 'unreachable: *' "$(config=${config/:$((port + 1))/:$((port + 2))} call status '{worker: "a"}')"
  fail RunInstances MaxSpotInstanceCountExceeded '"if": "one-time"'
  expect_like "only spot" 'quota: *' "$(config="$config spot=only" create a)"
  expect_like "the fall-back" '*on-demand m5.large*' "$(config="$config spot=prefer" create fallback)"
  subnets=$(ec2_api describe_subnets '{}' | jq --raw-output '[.Subnets[:2][].SubnetId] | join(",")')
  fail RunInstances InsufficientInstanceCapacity "\"status\": 500, \"if\": \"${subnets%,*}\""
  expect_like "spot in another zone" '*spot m5.large*' "$(config="$config spot=prefer subnet=$subnets" create zone)"
  expect_like "the subnet" "${subnets#*,}" "$(last_launch .SubnetId)"
  expect "requests without capacity" 1 "$(jq --slurp "map(select(.SubnetId == \"${subnets%,*}\")) | length" "$work/ec2/requests")"
  fail RunInstances AuthFailure.ServiceLinkedRoleCreationNotPermitted '"if": "one-time"'
  expect_like "only spot, without its role" 'not_allowed: *' "$(config="$config spot=only" create a)"
  expect_like "no role for spot" '*on-demand*' "$(config="$config spot=prefer" create role)"
  fail RunInstances RequestLimitExceeded '"status": 503, "if": "one-time"'
  expect_like "throttled spot requests" '*on-demand*' "$(config="$config spot=prefer subnet=$subnets" create throttled)"
  destroy fallback zone role throttled
}

test_zone_down() {
  local id
  ec2_faults '{"boot": false}'
  id=$(create before | jq '{id}')
  fail DescribeInstances Unavailable '"status": 503, "if": "Filter.1"'
  expect "destroy" null "$(call destroy "$id")"
  nothing_is_left || die "destroy has left the instance"
  expect_like "create" '*"created"*' "$(create during)"
  ec2_faults '{}'
  expect "an unknown id" null "$(call destroy '{id: "i-00000000000000000"}')"
  destroy during
}

test_volumes() {
  local config=${config/=hodei/=scratch}
  ec2_faults '{"boot": false}'
  ec2_template scratch 'BlockDeviceMappings: [{DeviceName: "/dev/sdf", Ebs: {VolumeSize: 500, DeleteOnTermination: false}}]'
  create scratch > /dev/null
  expect "the volumes of image and template" 'true true' "$(last_launch '[to_entries[] | select(.key | endswith("DeleteOnTermination")).value] | join(" ")')"
  destroy scratch
  expect "what is left" "" "$(billed)"
}

# The shutdown that follows the notice must not cut the drain short.
test_notice() {
  local bootstrap="trap 'echo drain' TERM; echo ready; until [ -e $work/drained ]; do sleep 0.2; done"
  ec2_faults '{}'
  config="$config spot=only" create evicted > /dev/null
  wait_for "the agent" has evicted '.output == ["ready"]'
  ec2_faults '{"notice": true}'
  wait_for "the drain" has evicted '.output[-1] == "drain"'
  call stop "$(state evicted '{id}')" > /dev/null
  touch "$work/drained"
  wait_for "the end of the instance" nothing_is_left
  expect "its output" 'ready,the machine is being evicted,drain' "$(state evicted '.output | join(",")')"
}

test_lost_answer() {
  local config="$config spot=prefer"
  ec2_faults '{"boot": false, "hidden_for": 1000, "errors": [{"action": "RunInstances", "code": "InternalError", "after": true}]}'
  expect_like "a lost response" 'unreachable: *' "$(create lost)"
  expect_like "another bootstrap script" 'unreachable: *' "$(bootstrap=true create lost)"
  ec2_faults '{"boot": false, "hidden_for": 15}'
  expect_like "a repeated create" '*"created"*' "$(create lost)"
  expect_like "status after create" created "$(state lost .phase)"
  expect_like "instances" 1 "$(live | wc -l)"
  destroy lost
}

test_user_data() {
  local bootstrap script
  ec2_faults '{}'
  bootstrap='cat /run/prepared; exit 7'
  # Together with ours, it needs compression.
  script=$'#!/bin/sh\necho prepared > /run/prepared\n'$(seq -f '# %g' 2200)
  ec2_template prepares "UserData: \"$(base64 --wrap 0 <<< "$script")\""
  config=${config/=hodei/=prepares} create prepared > /dev/null
  wait_for "the failed start" has prepared '.exit_code == 7'
  ! nothing_is_left || die "the instance has not kept its console"
  wait_for "the instance to terminate itself" nothing_is_left
  expect_like "its end" '7 *InstanceInitiatedShutdown*: prepared' "$(state prepared '"\(.exit_code) \(.message): \(.output[-1])"')"
  ec2_template fails "UserData: \"$(printf '#!/bin/sh\nexit 100\n' | base64)\""
  config=${config/=hodei/=fails} create broken > /dev/null
  wait_for "the failed setup" has broken '.phase == "exited"'
  expect_like "its end" 'refused 1 *user data has failed*' "$(state broken '"\(.failure) \(.output | length) \(.message)"')"
  destroy broken
  wait_for "the end of the instance" nothing_is_left
  bootstrap="# $(head -c 20000 /dev/urandom | base64 --wrap 0)"
  expect_like "too much user data" 'refused: *16 KB*' "$(create large)"
}

# needrestart evaluates its configuration as Perl.
test_needrestart() {
  local bootstrap='perl -le '\''do $_ for </etc/needrestart/conf.d/*.conf>; %rules = %{$nrconf{override_rc}};
    print "restart: ", map { $unit = "$_.service"; @rules{grep { $unit =~ $_ } keys %rules} } qw(hodei-worker cloud-final)'\'
  ec2_faults '{}'
  create exempt > /dev/null
  wait_for "the instance to terminate itself" nothing_is_left
  expect "the rules for both units" 'restart: 00' "$(state exempt '.output[-1]')"
}

# The provider cannot find an instance without its tags, so the instance has to end by itself.
test_untagged() {
  local job
  ec2_faults '{}'
  start_pool "$config" --max 1 --fixed-size --cpu 1 --memory 1GiB --idle 10s
  job=$(hodei job submit --output quiet -- true)
  hodei job wait --timeout 3m "$job" > /dev/null || die "the job has failed: $(hodei job explain "$job")"
  ec2_api delete_tags "{\"Resources\": [\"$(live)\"], \"Tags\": [{\"Key\": \"hodei:worker\"}]}" > /dev/null
  wait_for "the instance to terminate itself" nothing_is_left
}

test_failed_start() {
  ec2_faults '{}'
  expect_cause_of_failed_start
  wait_for "the end of the instance" nothing_is_left
  stop node KILL
}

# The emulator's machines have no GPUs, so the job for one is left out.
test_manual() {
  local manual_config="endpoint=$ec2_endpoint notice_url=$ec2_endpoint/latest/meta-data/spot/instance-action"
  ec2_faults '{}'
  start_empty_cluster
  follow_manual 'workers/clouds#EC2' 1
  follow_manual 'workers/clouds#EC2' 2 -e '/job run/d'
  hodei pool remove aws > /dev/null
  wait_for "the end of all instances" nothing_is_left
  stop node KILL
}

fault() {
  case $1 in
    throttle) ec2_faults '{"errors": [{"action": "RunInstances", "code": "RequestLimitExceeded", "status": 503}]}' ;;
    lose) ec2_faults '{"errors": [{"action": "RunInstances", "code": "InternalError", "status": 500, "after": true}]}' ;;
    none) ec2_faults '{}' ;;
  esac
}
fault_count() {
  local -A codes=([throttle]=RequestLimitExceeded [lose]=InternalError [evict]=evicted)
  grep -cx "${codes[$1]}" "$work/ec2/errors" || true
}
evict() {
  for id in $(live); do
    ec2_api terminate_instances "{\"InstanceIds\": [\"$id\"]}" > /dev/null
    echo evicted >> "$work/ec2/errors"
  done
}
billed() { live && ec2_api describe_volumes '{}' | jq --raw-output '.Volumes[].VolumeId'; }

test_proof() { prove "$config spot=prefer instance_type=m5.xlarge" --max 3 --fixed-size --cpu 4 --memory 1GiB --idle 1s; }

run_steps suite requests shapes errors zone_down volumes notice lost_answer user_data needrestart untagged failed_start manual proof
