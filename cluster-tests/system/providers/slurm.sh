#!/usr/bin/env bash
# Tests deploy/providers/slurm on a real Slurm, which it starts on this machine. Needs root, and takes about ten minutes.
#
# usage: cluster-tests/system/providers/slurm.sh [STEP…]     steps: see the last line
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/providers/common/lib.sh
. cluster-tests/system/slurm/common/slurm.sh

prepare slurm
need_all wget:wget pgrep:procps
slurm_install
defer slurm_stop
slurm_start "$work/slurm" $((port + 1)) accounting
readonly scratch=$work/slurm/tmp
config="scratch=$scratch"

number() { state "$1" '.id | split(":")[1]'; }
runs() { has "$1" '.output | index("ready") != null'; }
readonly ready='echo ready; exec sleep 1000'
# wrap COMMAND SCRIPT: the provider finds this script in place of one of Slurm's commands.
wrap() { printf '#!/bin/sh\n%s\n' "$2" | install /dev/stdin "$work/bin/$1"; }
unwrap() { rm "$work/bin/$1"; }
limit() { sacctmgr --immediate modify "$@" > /dev/null; }
nothing_is_left() { slurm_is_empty && [[ -z $(find "$scratch" "$work/home/.hodei-slurm" -mindepth 1 -name 'hodei*') ]]; }

test_requests() {
  expect_like "a short option" 'refused: config: -p: *--partition=gpu' "$(config='-p main' create a)"
  expect_like "an array" 'refused: config: --array *' "$(config=--array=1-3 create a)"
  expect_like "an abbreviation" 'refused: config: --arr *' "$(config=--arr=1-3 create a)"
  expect_like "a partition" 'refused: sbatch: invalid partition*' "$(config=--partition=none create a)"
  expect_like "an account" 'not_allowed: sbatch: *Invalid account*' "$(config=--account=none create a)"
  expect_like "a directory" 'refused: *dir=PATH*' "$(config=dir=/proc/none create a)"
  expect_like "an image" 'image_denied: *debian*' "$(create a 'image: "debian"')"
  expect_like "no agent" 'wrong_architecture: *' "$(create a 'bootstrap: null')"
  expect_like "memory" 'unschedulable: sbatch: Memory*' "$(create huge 'memory_bytes: 1e12')"
  expect_like "the same again" '*"failure": "unschedulable"*' "$(create huge 'memory_bytes: 1e12')"
  expect_like "GPUs" 'unschedulable: *' "$(create a 'gpus: 1')"
  expect_like "CPUs" 'unschedulable: *4 CPUs*' "$(config=--cpus-per-task=2 create a 'cpu_millis: 4000')"
  config='--partition=short --time=10' create long > /dev/null
  wait_for "a time above the limit" has long '.failure == "unschedulable" and (.message | contains("PartitionTimeLimit"))'
  config=--hold create held > /dev/null
  expect_like "a held job" 'created *JobHeldUser*' "$(state held '"\(.phase) \(.message)"')"
  config='--partition=main,short --time=10 --begin=now+1hour' create either > /dev/null
  wrap squeue '/usr/bin/squeue "$@" | sed "s/BeginTime/PartitionTimeLimit/; s/None/PartitionTimeLimit/"'
  expect_like "a time above the limit of one of two partitions" 'created *PartitionTimeLimit*' "$(state either '"\(.phase) \(.message)"')"
  unwrap squeue
  expect_like "fewer GPUs in config" 'unschedulable: *2 GPUs*' "$(config=--gres=tmp:1,gpu:a100 create a 'gpus: 2')"
  wrap sbatch 'printf "%s\n" "$@" | grep -e --gres | tail -n 1 >&2; exit 1'
  expect_like "other resources in config" '*--gres=tmp:1,gpu:2' "$(config=--gres=tmp:1 create a 'gpus: 2')"
  expect_like "GPUs in config" '*--gres=tmp:1,gpu:a100:4' "$(config=--gres=tmp:1,gpu:a100:4 create a 'gpus: 2')"
  wrap sbatch 'printf "%s\n" none "$@" | grep -e ^none -e ^--tmp | tail -n 1 >&2; exit 1'
  expect_like "storage on a site that declares no disks" '*none' "$(create a 'storage_bytes: 2147483648')"
  wrap sinfo 'echo 0; echo 4096'
  expect_like "storage" '*--tmp=2048M' "$(create a 'storage_bytes: 2147483648')"
  unwrap sinfo
  unwrap sbatch
  destroy huge long held either
  nothing_is_left || die "destroy has left something"
}

test_allocation() {
  local job name bootstrap='echo "$HODEI_CPUS $HODEI_MEMORY_MB $HODEI_GPUS $HODEI_ENDS_IN ${PRIVATE:-} $*"; '$ready
  PRIVATE=x SBATCH_PARTITION=none config="$config --time=10" create small 'cpu_millis: 1500' > /dev/null
  config="$config --partition=short --time=60 --time-min=2 --cpus-per-task=6 --mem-per-cpu=100" create large 'cpu_millis: 2000' > /dev/null
  wait_for "the small allocation" runs small
  wait_for "the large allocation" runs large
  expect_like "what was asked for" '2 1024 0 [56]??s  ' "$(state small '.output[0]')"
  expect_like "what Slurm has granted" '6 600 0 [123]??s  --capacity 3' "$(state large '.output[0]')"
  expect_like "requeueing" '*Requeue=0*' "$(scontrol show job "$(number small)")"
  expect_like "a filter in the environment" true "$(SQUEUE_PARTITION=short state small '.phase == "running"')"
  job=$(number small) name=$(state small '.id | split(":")[0]')
  scontrol update job "$job" JobName=mine
  expect_like "a renamed allocation" running "$(state small .phase)"
  scontrol update job "$job" "JobName=$name"
  destroy small large
}

test_setup() {
  local bootstrap='echo "$LOADED"; '$ready
  echo 'module() { [ "$2" = gcc ] && export LOADED=$2 || { echo "no module $2"; return 1; }; }' > "$work/home/.bash_profile"
  config="$config setup='module load gcc'" create loaded > /dev/null
  config="$config setup='module load none'" create broken > /dev/null
  wait_for "the allocation" runs loaded
  expect "the agent's environment" gcc "$(state loaded '.output[0]')"
  call stop "$(state loaded '{id}')" > /dev/null
  expect "the phase after stop" exited "$(state loaded .phase)"
  wait_for "a failed setup" has broken '.failure == "refused" and (.message | contains("no module none"))'
  destroy loaded broken
}

test_signals() {
  bootstrap='trap "exit 9" TERM; echo ready; while sleep 0.1; do :; done' create warned > /dev/null
  bootstrap='echo ready; sleep 1; kill -KILL $PPID' create alone > /dev/null
  wait_for "the allocation" runs warned
  scancel --batch --signal USR1 "$(number warned)"
  wait_for "a warning to stop the agent" has warned '.exit_code == 9'
  wait_for "the end of the batch script" has alone '.message | contains("FAILED")'
  expect_like "an end without proof" 'exited null' "$(state alone '"\(.phase) \(.exit_code)"')"
  destroy warned alone
  # The killed script has not removed its directory.
  rm -r "$scratch"/hodei.*
}

test_secrecy() {
  local token=token-$RANDOM$RANDOM other=(setpriv --reuid daemon --regid daemon --clear-groups) job
  wrap sbatch "{ echo \"\$@\"; env; } > $work/home/sbatch; exec /usr/bin/sbatch \"\$@\""
  bootstrap="export HODEI_TOKEN=$token; $ready" create secret > /dev/null
  unwrap sbatch
  wait_for "the allocation" runs secret
  job=$(number secret)
  expect_like "the owner's view" "*$token*" "$("${user[@]}" scontrol write batch_script "$job" -)"
  {
    cat "$work/home/sbatch" /proc/[0-9]*/cmdline
    "${other[@]}" sh -c "scontrol -d show job $job; scontrol write batch_script $job -; squeue -o %all; sacct -a -j $job -o ALL -P
      sacct -a -j $job --batch-script; cat /proc/[0-9]*/environ; find $work/home $work/slurm -type f -exec cat {} +"
  } > "$work/public" 2> /dev/null || true
  grep -qa "JobId=$job" "$work/public" || die "the other user sees nothing"
  ! grep -qa "$token" "$work/public" || die "another user can see the token"
  destroy secret
}

test_lost_answer() {
  wrap sbatch '/usr/bin/sbatch "$@" > /dev/null
    echo "sbatch: error: Batch job submission failed: Socket timed out on send/recv operation" >&2; exit 1'
  expect_like "sbatch times out" '{"id": *' "$(create timeout)"
  wrap sbatch '/usr/bin/sbatch "$@"; kill -KILL $PPID'
  ! create killed > /dev/null 2>&1 || die "the provider was not killed"
  unwrap sbatch
  create timeout > /dev/null
  create killed > /dev/null
  expect_like "allocations" 2 "$(squeue --noheader | wc -l)"
  destroy timeout killed
}

test_limits() {
  bootstrap=$ready create first > /dev/null
  wait_for "the allocation" runs first
  limit user nobody set MaxSubmitJobs=1
  expect_like "the association's limit" 'quota: *AssocMaxSubmitJobLimit*' "$(create second)"
  limit user nobody set MaxSubmitJobs=-1
  limit qos normal set MaxJobsPerUser=1 MaxTRESPerJob=cpu=4
  create second > /dev/null
  wait_for "a limit that passes" has second '.phase == "created" and (.message | contains("QOSMaxJobsPerUserLimit"))'
  destroy second first
  create wide 'cpu_millis: 8000' > /dev/null
  wait_for "a limit that stays" has wide '.failure == "unschedulable"'
  limit qos normal set Flags=DenyOnLimit
  expect_like "a limit at submission" 'unschedulable: *QOSMaxCpuPerJobLimit*' "$(create denied 'cpu_millis: 8000')"
  limit qos normal set MaxJobsPerUser=-1 MaxTRESPerJob=cpu=-1 Flags-=DenyOnLimit
  destroy wide
}

test_forgotten() {
  local job
  bootstrap='echo broken; exit 7' create old > /dev/null
  job=$(number old)
  sed -i 's/^MinJobAge=.*/MinJobAge=2/' "$SLURM_CONF"
  scontrol reconfigure
  wait_for "squeue to forget" eval "! squeue --noheader --states all --format %A | grep -x $job"
  wait_for "sacct's exit code" has old '.exit_code == 7 and .output == ["broken"]'
  wrap sacct 'echo "Slurm accounting storage is disabled" >&2; exit 1'
  expect_like "without accounting" 'exited null' "$(state old '"\(.phase) \(.exit_code)"')"
  expect_like "a repeated create" "*:$job\"*exited*" "$(create old)"
  unwrap sacct
  destroy old
  expect_like "after destroy" null "$(state old .)"
  sed -i 's/^MinJobAge=.*/MinJobAge=300/' "$SLURM_CONF"
  scontrol reconfigure
}

test_outage() {
  local id verb call calls=()
  id=$(bootstrap=$ready create kept | jq .id)
  wait_for "the allocation" runs kept
  slurm_kill slurmctld
  for verb in create status list stop destroy; do
    call "$verb" "{worker: \"kept\", id: $id}" > "$work/$verb" &
    calls+=($!)
  done
  for call in "${calls[@]}"; do ! wait "$call" || die "a call succeeded without a controller"; done
  for verb in create status list stop destroy; do expect_like "$verb without a controller" 'unreachable: *' "$(cat "$work/$verb")"; done
  slurm_daemon slurmctld -D
  wait_for "the same allocation" has kept ".id == $id and .phase == \"running\""
  destroy kept
}

# The compute node has wget, but no curl.
test_full_partition() {
  local blocker job
  cp --recursive --symbolic-link /usr/bin "$work/without-curl"
  rm "$work/without-curl/curl"
  start_pool "$config --export=PATH=$work/without-curl" --max 2 --idle 1s
  blocker=$("${user[@]}" sbatch --parsable --exclusive --output /dev/null --wrap 'sleep 1000')
  job=$(hodei job submit --output quiet -- true)
  wait_for "Slurm's reason" explains "$job" 'PENDING (Resources)'
  hodei job cancel "$job" > /dev/null
  wait_for "the needless allocation to be cancelled" eval '[[ $(squeue --noheader --format %A) == "$blocker" ]]'
  job=$(hodei job submit --output quiet -- true)
  wait_for "Slurm's reason" explains "$job" 'PENDING (Resources)'
  scancel "$blocker"
  hodei job wait --timeout 3m "$job" > /dev/null || die "the job has failed: $(hodei job explain "$job")"
  wait_for "the end of all allocations" nothing_is_left
}

# An administrator cancels the allocation, and then shortens the time limit of the next one, which its agent does not learn.
test_taken_away() {
  start_pool "$config --time=60" --max 1 --fixed-size --cpu 2 --memory 1GiB --idle 1s
  submit_array 2 "[ -e $work/finish ] || sleep 1000; true"
  wait_for "the first attempts" has_started 2
  scancel --user nobody
  wait_for "the second attempts" has_started 4
  touch "$work/finish"
  scontrol update job "$(squeue --noheader --states running --format %A)" TimeLimit=1
  expect_array 2
  has_started 6 || die "the tasks did not run three times"
  wait_for "the end of all allocations" nothing_is_left
}

# The first agent is killed, as by the OOM killer. Its job must be gone before the second attempt starts, or that one finds the lock held.
# Each download takes 20 seconds, which the worker's end must allow for.
test_killed_agent() {
  local job ours
  wrap curl 'sleep 20; exec /usr/bin/curl "$@"'
  start_pool "$config --time=5" --max 2 --fixed-size --cpu 1 --memory 1GiB --idle 1s
  install -m 666 /dev/null "$work/started"
  job=$(hodei job submit --output quiet -- flock --nonblock "$work/started" \
    sh -c "echo \$HODEI_ATTEMPT >> $work/started; [ \$HODEI_ATTEMPT != 1 ] || sleep 1000")
  wait_for "the first attempt" has_started 1
  unwrap curl
  ours=$(date +%s --date "$(hodei worker list | grep -oP 'ends \K\S+')")
  ((ours < $(SLURM_TIME_FORMAT=%s squeue --noheader --format %e) - 20)) || die "the worker does not count its download"
  kill -KILL "$(pgrep --oldest --full "^$scratch/hodei.*/hodei-agent ")"
  hodei job wait --timeout 3m "$job" > /dev/null || die "the job has failed: $(hodei job get "$job")"
  wait_for "the end of all allocations" nothing_is_left
}

test_manual() {
  start_empty_cluster
  manual_config=$config follow_manual workers/slurm 1 -e s/=batch/=main/ -e 's|\./simulate|true|'
  hodei job wait --timeout 10m last > /dev/null || die "the array has failed: $(hodei job get last)"
  hodei pool remove hpc > /dev/null
  wait_for "the end of all allocations" nothing_is_left
}

test_proof() {
  local before
  before=$(sacct --allusers --allocations --noheader | wc -l)
  start_pool "$config --time=1" --max 3 --fixed-size --cpu 4 --memory 1GiB --idle 1s
  submit_array 200 'sleep $((HODEI_TASK_ID % 10 ? 5 : 25))'
  expect_array 200
  wait_for "the end of all allocations" nothing_is_left
  say "200 tasks, $(wc -l < "$work/started") attempts, $(($(sacct --allusers --allocations --noheader | wc -l) - before)) allocations"
}

run_steps suite requests allocation setup signals secrecy lost_answer limits forgotten outage full_partition taken_away killed_agent \
  manual proof
