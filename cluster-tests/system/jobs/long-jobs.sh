#!/usr/bin/env bash
# Takes real trainings with --checkpoint through a drain, a preemption, a dead worker, a dead leader, a full disk and a kill during a
# save. Each must resume every time, and end with exactly the weights of a run without Hodei. Needs root, and five minutes for each step.
# The step `torchrun` needs Linux 6.15.
#
# Without Lightning's command `fabric` in PATH, micromamba installs it and PyTorch from conda-forge into target/long-jobs-test (2 GB).
#
# usage: cluster-tests/system/jobs/long-jobs.sh [STEP…]      pytorch, lightning, torchrun
# shellcheck disable=SC2016

# Jobs get the ports from 20000 on.
: "${HODEI_TEST_PORT:=10000}"
. "$(dirname "$0")/../harness.sh"

need_root "to give each worker a disk of its own"
need_all jq:jq
need_conda fabric "$target/long-jobs-test" python=3.12 pytorch-cpu lightning
need_programs
isolate
use_home
cd "$work"

readonly scripts=$repository/cluster-tests/system/jobs/long-jobs
readonly variables=("PATH=$(dirname "$(command -v fabric)"):$PATH" GLOO_SOCKET_IFNAME=lo OMP_NUM_THREADS=1 PYTHONDONTWRITEBYTECODE=1)
# Why a failed attempt ends. Under torchrun, the other rank may report the failure first.
readonly failed='@(exited|signaled|round_ended)'

# The training's control directory (see long-jobs/common.py), its job, and the job or task that is its rank 0.
control='' job='' main=''
# The current attempt of rank 0, its process, and the name of its agent.
attempt=0 process='' agent=''

# --- the training's progress -----------------------------------------------------------------------------------------

field() { hodei job get "$main" --output json | jq -r "$1"; }
holds() { [[ $(field "$1") == true ]]; }
first_step() { awk -v attempt="$1" '$1 == attempt { print $2; exit }' "$control/steps"; }
last_step() { awk -v attempt="$1" '$1 == attempt { last = $2 } END { print last }' "$control/steps"; }
newest_attempt() { awk '{ last = $1 } END { print last + 0 }' "$control/steps"; }
has_new_attempt() { (($(newest_attempt) > attempt)); }

# Waits until the next attempt trains, and has a periodic checkpoint.
follow_next_attempt() {
  local directory
  wait_for "the attempt after $attempt" has_new_attempt
  attempt=$(newest_attempt)
  read -r process directory < "$control/process"
  agent=$(grep -o 'agent[1-3]' <<< "$directory")
  wait_for "a checkpoint of attempt $attempt" holds ".checkpoints[0].attempt == $attempt"
}

# expect_resume REASON CHECKPOINT: the attempt ends for a reason like this pattern, and the next one continues its work. CHECKPOINT is
# `final` if no step may be repeated, and else `periodic`.
expect_resume() {
  local ended=$attempt restored
  follow_next_attempt
  restored=$(($(first_step "$attempt") - 1))
  say "attempt $ended ran steps $(first_step "$ended") to $(last_step "$ended"); attempt $attempt on $agent resumes after $restored"

  expect_like "why attempt $ended ended" "$1" "$(field ".attempts[] | select(.number == $ended).reason | .cause // .kind")"
  expect "attempt $attempt has work of attempt $ended" 1 $((restored >= $(first_step "$ended")))
  [[ $2 == periodic ]] || expect "the step of the final checkpoint" "$(last_step "$ended")" "$restored"
}

# --- faults ----------------------------------------------------------------------------------------------------------

# drain CHECKPOINT
drain() {
  local worker
  say "a drain"
  worker=$(field '.attempts[-1].worker_id')
  hodei worker drain "$worker" --requeue &> drain.log
  expect_resume drained "$1"
  hodei worker undrain "$worker" > /dev/null
}

# preempt CHECKPOINT
preempt() {
  say "a preemption"
  hodei job run --output quiet --priority 10 --constraint "label.name=$agent" --start-within 3m -- true
  expect_resume preempted "$1"
}

kill_worker() {
  local dead=$agent
  say "the worker dies"
  stop "$dead" KILL
  kill -KILL "$process"
  expect_resume worker_lost periodic
  start_worker "$dead"
}

kill_leader() {
  local leader digest
  say "the leader dies"
  leader=$(hodei cluster status --output json | jq -r .leader)
  stop "node$leader" KILL

  digest=$(field '.checkpoints[0].digest')
  wait_for "a checkpoint without the old leader" holds ".checkpoints[0].digest != \"$digest\""
  expect "the attempt continues" "$attempt" "$(field .attempt)"
  start_node "$leader" run
}

fill_disk() {
  local filler=$HOME/$agent/filler
  say "the worker's disk is full"
  wait_for "the program to fail" fill_until_exit "$filler"
  expect_resume "$failed" periodic
  rm "$filler"
}
fill_until_exit() {
  cat /dev/zero >> "$1" || true
  ! kill -0 "$process"
}

kill_during_save() {
  say "a kill during a save"
  touch "$control/stall"
  wait_for "half a checkpoint" test -e "$control/stalled"
  kill -KILL "$process"
  expect_resume "$failed" periodic
}

# --- trainings -------------------------------------------------------------------------------------------------------

# submit NAME OPTION… -- COMMAND…
submit() {
  control=$work/$1 attempt=0
  mkdir "$control"
  touch "$control/steps"
  job=$(hodei job submit --output quiet --name "$1" --send "$scripts" --checkpoint ckpt --checkpoint-every 10s --output-file weights \
    --preemptible --retries 2 --lost-after 30s --grace-period 30s "${variables[@]/#/--env=}" --env "CONTROL=$control" "${@:2}")
  main=$job
}

# disturb CHECKPOINT: the checkpoint from which the training resumes after SIGTERM.
disturb() {
  follow_next_attempt
  drain "$1"
  preempt "$1"
  kill_worker
  kill_leader
  fill_disk
  kill_during_save
}

# expect_weights_of COMMAND…: lets the training end, and runs the command for the same number of steps.
expect_weights_of() {
  local reference=$control/reference
  mkdir -p "$reference/ckpt"
  echo $(($(last_step "$attempt") + 20)) > "$reference/last-step"
  ln "$reference/last-step" "$control/last-step"
  hodei job wait --timeout 3m "$job" > /dev/null
  hodei job download "$main" --to "$control" &> download.log

  env --chdir "$reference" "${variables[@]}" "CONTROL=$reference" timeout 5m "$@" &> reference.log
  expect "the weights after $(< "$control/last-step") steps" "$(< "$reference/weights")" "$(< "$control/weights")"
}

test_pytorch() {
  submit pytorch -- python3 train_pytorch.py
  disturb final
  expect_weights_of python3 "$scripts/train_pytorch.py"
}

test_lightning() {
  submit lightning -- python3 train_lightning.py
  disturb final
  expect_weights_of python3 "$scripts/train_lightning.py"
}

test_torchrun() {
  submit torchrun --machines 2 -- sh -c 'exec torchrun --nnodes "$HODEI_MACHINES" --node-rank "$HODEI_RANK" --nproc-per-node 1 \
    --master-addr "$HODEI_MAIN_ADDRESS" --master-port "$HODEI_MAIN_PORT" train_pytorch.py'
  main="${job}[0]"
  disturb periodic
  expect_weights_of torchrun --nproc-per-node 2 --master-addr 127.0.0.1 --master-port $((port + 1)) "$scripts/train_pytorch.py"
}

# --- the cluster -----------------------------------------------------------------------------------------------------

start_worker() { start_agent "$1" --capacity 1 --label "name=$1" --label "address=127.0.0.1${1#agent}"; }
show_training() { hodei job get "$main" && hodei job logs "$main" --tail 40; }

start_cluster
for name in agent{1,2,3}; do
  mkdir "$HOME/$name"
  mount -t tmpfs -o size=400M,mode=711 none "$HOME/$name"
  start_worker "$name"
done
defer on_failure show_training
run_steps pytorch lightning torchrun
