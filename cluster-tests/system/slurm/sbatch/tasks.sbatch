#!/bin/bash
#SBATCH -N 1
#SBATCH -n 3
#SBATCH -c 2
export MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
variables
srun bash -c 'variables > "task-$SLURM_PROCID"; echo "$MASTER_ADDR"'
echo input | srun --label --ntasks=2 cat | sort
srun --ntasks-per-node=3 --output=step-%s-%t.out printenv SLURM_LOCALID
