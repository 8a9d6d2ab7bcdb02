#!/usr/bin/env bash
# Records how a real Slurm counts tasks and machines, on three nodes with 16 cores and four GPUs each. Needs root.
#
#   cluster-tests/system/slurm/layouts/record.sh [jobs | steps | options]
#
# It writes three files beside itself. Unit tests of the command line and of the agent replay them.
set -euo pipefail
cd "$(dirname "$0")/../../../.."
source scripts/lib.sh
source cluster-tests/system/slurm/common/slurm.sh

layouts=$PWD/cluster-tests/system/slurm/layouts
job_options=({,-N2,-N1-3}\ {,-n4,-n5,--ntasks-per-node=2,'-n3 --ntasks-per-node=2'}\ {,-c6,-G4,--gres=gpu:2,--gpus-per-task=1,'-G4 --gpus-per-task='{1,2},'-G4 --gpus-per-node=2'{,' --gpus-per-task=1'},'--gpus-per-node=2 --gpus-per-task=1','-G2 --ntasks-per-gpu=1'})
job_options+=(-G8 '-G8 --gpus-per-task=1' '-G3 --gpus-per-task=2' '-G3 --gpus-per-node=2' '-G4 --gres=gpu:2' '-N2 -G3' '-N3 -n2'
  '-N3 -G4 --gpus-per-node=2' '--gres=gpu:2 --gpus-per-task=1' '-G2 --cpus-per-gpu=3' '-G1 --ntasks-per-gpu=2' -n32)
allocations=('-N2 --mincpus=4 --gpus-per-node=4' '-N3 -n6 -c2 --mincpus=4 --gpus-per-node=4' '-N2 --ntasks-per-node=4 --gpus-per-node=4'
  '-G8 --gpus-per-node=4 --gpus-per-task=1')
step_options=({,-N1,-N2}\ {,-n1,-n4,--ntasks-per-node=1,'-n3 --ntasks-per-node=2'}\ {,-mcyclic,-c2,'-G2 --gpus-per-task=1'})

# The options that could change a job's size without counting tasks or cores, and all that Hodei ignores.
size_options=({,-N1,-N2,'-w n[1-2]','-N1-3 --use-min-nodes','-N2 -n2','-N2 --ntasks-per-node=3'}\ {--sockets-per-node=2,--cores-per-socket=4,'--sockets-per-node=2 --cores-per-socket=4',--threads-per-core=1}
  '-N1 --cores-per-socket=4 '{-c2,--mincpus=6,--gpus-per-task=1,'-G2 --cpus-per-gpu=3',--ntasks-per-core=1}
  {-N1,'-N2 --mincpus=4','-N1 --cores-per-socket=4',-n4}\ --hint={compute_bound,memory_bound,multithread,nomultithread}
  '-N1 --cores-per-socket=4 --hint=nomultithread --'{threads-per-core=1,ntasks-per-core=1}
  {,-N2}\ {--mincpus=4,'--gpus-per-node=2 --cpus-per-gpu=3'}{,' -n2'} '-N2 --mincpus=4 -c2' '--mincpus=3 -c4'
  {-N2,'-N2 -n4',-n4}\ --ntasks-per-core={1,2} {-N2,-n2,-n8}\ --ntasks-per-socket=2 '-N1 --sockets-per-node=2 --ntasks-per-socket=3'
  {,-n4,'-N2 -n4',-N1-3}\ --spread-job '-n2 --core-spec=2'
  '-N2 -n4 -G2 --'{acctg-freq=task=10,comment=a,contiguous,cpu-freq=high,get-user-env,gpu-freq=high,gres-flags=enforce-binding,mail-user=a,mem-bind=local,oversubscribe,profile=task,qos=normal,switches=1,time-min=5,use-min-nodes,verbose,wait-all-nodes=1,wckey=a})

variables() {
  local name
  for name in NNODES NTASKS NTASKS_PER_NODE CPUS_PER_TASK GPUS_PER_TASK CPUS_ON_NODE GPUS_ON_NODE; do
    if [[ -v SLURM_$name ]]; then echo "$name=$(printenv "SLURM_$name")"; fi
  done | xargs
}

# Prints the node of each task of a step, in the order of the tasks.
layout() {
  local nodes
  nodes=$(timeout 10 srun --label "$@" printenv SLURM_NODEID 2> /dev/null | sort -n | awk '{ printf $2 }')
  echo "${nodes:-error}"
}

record_job() { echo "$(variables) | $(layout)"; }

# Prints the sum of a list such as 4(x2),3.
total() { echo $(($(sed -E 's/\(x([0-9]+)\)/*\1/g; s/,/+/g' <<< "$1"))); }

# `slots` are the ranks that mpirun starts.
record_totals() {
  local cores
  cores=$(total "$SLURM_JOB_CPUS_PER_NODE")
  echo "nodes=$SLURM_NNODES tasks=${SLURM_NTASKS:--} slots=$(total "$SLURM_TASKS_PER_NODE") cores=$cores memory=$((cores * SLURM_MEM_PER_CPU))"
}

record_steps() {
  local options words
  variables
  for options; do
    read -ra words <<< "$options"
    echo "step ${words[*]} | $(layout "${words[@]}")"
  done
}
export -f variables layout record_job total record_totals record_steps

# in_job OPTIONS COMMAND…: prints the options, and the output of the command in such a batch job.
in_job() {
  local words
  read -ra words <<< "$1"
  echo error > out
  sbatch --partition=three --output=out "${words[@]}" <<< $'#!/bin/bash\n'"$(printf '%q ' "${@:2}")" &> /dev/null || true
  slurm_until slurm_is_empty
  echo "job ${words[*]} | $(cat out)"
}

need_all munged:munge slurmctld:slurmctld slurmd:slurmd sbatch:slurm-client
work=$(mktemp -d)
trap 'slurm_stop; rm -rf "$work"' EXIT
slurm_start "$work" 26700 gpu-machines
cd "$work"
slurm_until srun --partition=three --nodes=3 true

[[ ${1:-jobs} != jobs ]] || {
  echo "# $(sbatch --version). Options | the script's variables | the node of each task of a plain srun"
  for options in "${job_options[@]}"; do in_job "$options" record_job; done
} > "$layouts/jobs.txt"
[[ ${1:-steps} != steps ]] || {
  echo "# $(sbatch --version). A job with its variables, and then its steps with the node of each task"
  for options in "${allocations[@]}"; do in_job "$options" record_steps "${step_options[@]}"; done
} > "$layouts/steps.txt"
[[ ${1:-options} != options ]] || {
  echo "# $(sbatch --version). Options besides --mem-per-cpu=100 | the totals of the job"
  for options in "${size_options[@]}"; do SBATCH_MEM_PER_CPU=100 in_job "$options" record_totals; done
} > "$layouts/options.txt"
