#!/usr/bin/env bash
#SBATCH -J sweep -a 0-9%2 -t 10
#SBATCH -o logs/%A_%4a.log
set -euo pipefail
rates=(0.1 0.01 0.001)
echo "rate ${rates[SLURM_ARRAY_TASK_ID % 3]}, seed in range: $((SLURM_JOB_ID > 0 && SLURM_JOB_ID < 2 ** 32))"
mkdir "scratch-$SLURM_JOB_ID"
