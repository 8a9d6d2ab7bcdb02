#!/usr/bin/env bash
# Runs jobs with --machines on three nodes and three agents on loopback. A real `torchrun` training (CPU, gloo) is undisturbed by the
# leader's death, and resumes from its checkpoint after the death of a machine. Takes two minutes.
#
# Without `torchrun` in PATH, micromamba installs PyTorch from conda-forge into target/gangs-test (1.7 GB).
#
# usage: cluster-tests/system/jobs/gangs.sh [STEP…]      commands, training
# shellcheck disable=SC2016

# Jobs get the ports from 20000 on.
: "${HODEI_TEST_PORT:=$((10000 + RANDOM % 1000 * 10))}"
. "$(dirname "$0")/../harness.sh"

need_all jq:jq
need_conda torchrun "$target/gangs-test" python=3.12 pytorch-cpu
need_programs
use_home
cd "$work"

field() { hodei job get "$1" --output json | jq -r "$2"; }
has_workers() { [[ $(hodei worker list --output quiet | wc -l) == "$1" ]]; }
# run OPTION… -- COMMAND…: sets $status and $printed, and leaves stderr in the file `said`.
run() { printed=$(hodei job run "$@" 2> said | sort) && status=0 || status=$?; }
has_step() { [[ -f steps ]] && (($(tail -n 1 steps | cut -d ' ' -f 2) >= $1)); }
last_step() { tail -n 1 steps | cut -d ' ' -f 2; }

test_commands() {
  run --machines 3 -- sh -c 'echo "$HODEI_RANK of $HODEI_MACHINES"'
  expect "the output of all ranks" $'0 | 0 of 3\n1 | 1 of 3\n2 | 2 of 3 0' "$printed $status"
  run --machines 2 -- sh -c 'echo "$HODEI_HOSTS $HODEI_MAIN_ADDRESS $HODEI_MAIN_PORT $HODEI_FENCE"'
  expect "all ranks have the same addresses, port and fence" 1 "$(cut -c 5- <<< "$printed" | uniq | wc -l)"
  expect_like "the addresses" '0 | 127.0.0.1[123],127.0.0.1[123] 127.0.0.1[123] 2???? *' "$printed"

  run --machines 2 --name failing -- sh -c '[ "$HODEI_RANK" = 0 ] || [ -e "$0" ] || exit 7; [ -e "$0" ] || sleep 600' "$work/repaired"
  expect "the exit code of the rank that failed" 7 "$status"
  expect_in "its name" "rank 1 failed: exit code 7" "$(< said)"
  expect "the other rank was stopped" round_ended "$(field 'failing[0]' .reason.cause)"
  touch repaired
  local retry waiting dependent
  retry=$(hodei job retry failing --output quiet)
  dependent=$(hodei job submit --output quiet --depends-on "$retry" -- true)
  hodei job wait --timeout 3m "$retry" "$dependent" > /dev/null
  expect "a retry runs all ranks" 2 "$(field "$retry" .array.succeeded)"

  run --machines 2 --optional-output-file rank --fetch out -- sh -c 'echo "$HODEI_RANK" > rank'
  expect "each rank has its outputs" $'0\n1' "$(cat out/{0,1}/rank)"
  run --machines 2 --output-file model --fetch trained -- sh -c '[ "$HODEI_RANK" = 1 ] || { sleep 1; echo weights > model; }'
  expect "one rank has the required output" "weights 0" "$(< trained/0/model) $status"
  run --machines 2 --output-file 0 --output-file 1 -- sh -c 'touch "$HODEI_RANK"'
  expect "the ranks have the required outputs together" 0 "$status"
  run --machines 2 --output-file step --fetch stopped -- sh -c '[ "$HODEI_RANK" = 0 ] || { until [ -e "$0" ]; do sleep 0.1; done; exit 3; }
    echo 7 > step; touch "$0"; sleep 600' "$work/saved"
  expect "a rank that was stopped returns its files" "7 3" "$(< stopped/0/step) $status"
  run --machines 1 -- sh -c 'echo "${HODEI_RANK:-plain}"'
  expect "a job on one machine" plain "$printed"
  run --machines 2 -- no-such-program
  expect "a program that no worker has" 127 "$status"
  run --machines 2 --array 1-3 -- true
  expect_like "an array" "2 *array: expected no array*" "$status $(< said)"

  waiting=$(hodei job submit --output quiet --machines 4 -- true)
  expect "why a large gang waits" too_few_workers "$(hodei job explain "$waiting" --output quiet)"
  hodei job cancel "$waiting" --task 1 > /dev/null
  expect "a rank stands for its gang" Cancelled "$(field "$waiting" .state)"
}

test_training() {
  local training leader hosts process
  training=$(hodei job submit --output quiet --machines 2 --lost-after 30s --env "PATH=$PATH" --env GLOO_SOCKET_IFNAME=lo \
    --env OMP_NUM_THREADS=1 -- sh -c 'exec torchrun --nnodes "$HODEI_MACHINES" --node-rank "$HODEI_RANK" --nproc-per-node 1 \
      --master-addr "$HODEI_MAIN_ADDRESS" --master-port "$HODEI_MAIN_PORT" "$0" "$1"' "$repository/cluster-tests/system/jobs/gangs/train.py" "$work")
  defer on_failure hodei job logs "$training"
  wait_for "the training" has_step 10

  say "the leader dies"
  leader=$(hodei cluster status --output json | jq -r .leader)
  stop "node$leader" KILL
  hodei job run --output quiet -- true
  # A step takes at least 100 ms, so these outlast a lease.
  wait_for "further steps" has_step $(($(last_step) + 350))
  expect "the round goes on" "1 1 1" "$(cut -d ' ' -f 1 steps | uniq) $(field "${training}[0]" .attempt) $(field "${training}[1]" .attempt)"

  say "the machine of rank 1 dies"
  read -r hosts process < rank-1
  stop "agent${hosts: -1}" KILL
  kill -KILL "$process"
  touch last-round
  hodei job wait --timeout 3m "$training" > /dev/null
  expect "the survivor has failed" "exited" "$(field "${training}[0]" '.attempts[0].reason.kind')"
  expect "the loss has paid for the second round" "1 0" "$(field "$training" '.retries_used | "\(.infrastructure) \(.failure)"')"
  expect "the training has resumed from its checkpoint" "2 $(seq -s ' ' "$(last_step)")" \
    "$(tail -n 1 steps | cut -d ' ' -f 1) $(cut -d ' ' -f 2 steps | uniq | paste -s -d ' ')"
  expect_in "it has the weights of an undisturbed one" "same weights" "$(hodei job logs "$training" --task 0)"
}

start_cluster
for number in 1 2 3; do start_agent "agent$number" --label "address=127.0.0.1$number"; done
wait_for "the agents" has_workers 3
run_steps commands training
