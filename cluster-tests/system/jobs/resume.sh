#!/usr/bin/env bash
# Takes real programs through a drain, a preemption, a timeout and a dead machine. Each is written as its own manual says, and knows
# nothing of Hodei. A stop must lose nothing that the program has saved, and a dead machine only the work of its last seconds.
# Takes four minutes for each step.
#
# Without `gmx` in PATH, micromamba installs the programs from conda-forge into target/resume-test (3 GB).
#
# usage: cluster-tests/system/jobs/resume.sh [STEP…]      pytorch, lightning, optuna, gromacs
. "$(dirname "$0")/../harness.sh"

need_all jq:jq
need_conda gmx "$target/resume-test" python=3.12 pytorch-cpu lightning tensorboard optuna gromacs
need_programs
isolate
use_home
cd "$work"

readonly programs=$repository/cluster-tests/system/jobs/resume
readonly variables=("PATH=$(dirname "$(command -v gmx)"):$PATH" OMP_NUM_THREADS=1 PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1)
# The seconds after which saved work survives its machine: one interval, the wait for quiet, and the ten seconds that the job must
# survive. The rest is for the program's own interval, for polls and for the upload.
readonly max_loss_seconds=45

# The job, and its current attempt.
job='' attempt=0
# Extended regular expressions for two lines of the program's output. Each match ends with a number that measures progress.
saved_line='' resumed_line=''

# --- the program's progress ------------------------------------------------------------------------------------------

field() { hodei job get "$job" --output json | jq -r "$1"; }
holds() { [[ $(field "$1") == true ]]; }
agent() { hodei job exec "$job" -- pwd | grep -o 'agent[12]'; }

# last_number PATTERN: the number in the last such line of the current attempt. Fails if there is none.
last_number() { hodei job logs "$job" --attempt "$attempt" 2>&1 | grep -aoE "$1" | tail -n 1 | grep -oE '[0-9]+$'; }

has_saved_more_than() { (($(last_number "$saved_line" || say 0) > $1)); }

# expect_resume_from SAVED: the next attempt starts with at least this progress, and then saves more.
expect_resume_from() {
  local resumed
  attempt=$((attempt + 1))
  wait_for "attempt $attempt to resume" last_number "$resumed_line"
  resumed=$(last_number "$resumed_line")

  say "had to keep $1, resumed from $resumed"
  expect "the saved work is kept" 1 $((resumed >= $1))
  wait_for "attempt $attempt to save" has_saved_more_than "$resumed"
}

# expect_end REASON: waits for the end of the current attempt.
expect_end() {
  local reason=".attempts[] | select(.number == $attempt).reason"
  wait_for "the end of attempt $attempt" holds "($reason) != null"
  expect "why attempt $attempt ended" "$1" "$(field "$reason | .cause // .kind")"
}

# --- faults ----------------------------------------------------------------------------------------------------------

drain() {
  local worker
  say "a drain"
  worker=$(field '.attempts[-1].worker_id')
  hodei worker drain "$worker" --requeue &> drain.log
  expect_end drained

  expect_resume_from "$(last_number "$saved_line")"
  hodei worker undrain "$worker" > /dev/null
}

preempt() {
  say "a preemption"
  hodei job run --output quiet --priority 10 --constraint "label.name=$(agent)" --start-within 3m -- true
  expect_end preempted
  expect_resume_from "$(last_number "$saved_line")"
}

time_out() {
  local saved ran
  say "a timeout"
  ran=$(($(date +%s) - $(date --date "$(field '.attempts[-1].started_at')" +%s)))
  hodei job update "$job" --timeout "$((ran + 10))s" > /dev/null
  expect_end timeout
  saved=$(last_number "$saved_line")

  job=$(hodei job retry "$job" --timeout 1h --output quiet) attempt=0
  expect_resume_from "$saved"
}

kill_machine() {
  local dead saved
  say "the machine dies"
  dead=$(agent)
  wait_for "a checkpoint of this attempt" holds ".checkpoints[0] | .job == \"$job\" and .attempt == $attempt"

  # The promise is about time, so only time can test it.
  saved=$(last_number "$saved_line")
  sleep "$max_loss_seconds"
  stop "$dead" KILL

  expect_end worker_lost
  expect_resume_from "$saved"
  start_worker "$dead"
}

# disturb OPTION… -- COMMAND…
disturb() {
  job=$(hodei job submit --output quiet --checkpoint-every 10s --timeout 1h --preemptible --lost-after 30s --grace-period 30s \
    "${variables[@]/#/--env=}" "$@")
  attempt=1
  wait_for "the first save" has_saved_more_than 0

  drain
  preempt
  time_out
  kill_machine
  hodei job cancel "$job" > /dev/null
}

# --- programs --------------------------------------------------------------------------------------------------------

disturb_script() {
  saved_line='^saved [0-9]+' resumed_line='^resumed from [0-9]+'
  disturb --send "$programs" --checkpoint ckpt -- python3 "$1"
}

test_pytorch() { disturb_script train_pytorch.py; }
test_lightning() { disturb_script train_lightning.py; }
test_optuna() { disturb_script search_optuna.py; }

# GROMACS writes where it runs. It saves every three seconds and at SIGTERM, so it saves each step that it prints.
test_gromacs() {
  mkdir water
  (
    cd water
    cp "$programs"/{topol.top,md.mdp} .
    gmx solvate -cs spc216.gro -box 2.2 -p topol.top -o conf.gro
    gmx grompp -f md.mdp -o md.tpr
  ) &> gromacs.log

  saved_line=$'\rstep [0-9]+' resumed_line='continuing from step [0-9]+'
  disturb --send water --checkpoint . -- gmx mdrun -v -nt 1 -deffnm md -cpi -cpt 0.05
}

# --- the cluster -----------------------------------------------------------------------------------------------------

# Each agent has process ids of its own, so that its jobs die with it.
start_worker() {
  local launcher=(unshare --pid --fork --kill-child --mount-proc)
  start_agent "$1" --capacity 1 --label "name=$1"
  defer stop "$1" KILL
}
show_job() { hodei job get "$job" && hodei job logs "$job" --tail 40; }

start_cluster
start_worker agent1
start_worker agent2
defer on_failure show_job
run_steps pytorch lightning optuna gromacs
