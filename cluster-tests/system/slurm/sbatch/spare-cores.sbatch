#!/bin/bash
#SBATCH --gpus=1 --cpus-per-gpu=3 --mincpus=4 --mem=100
# mpirun starts a rank for each slot, but srun starts one task.
echo "${SLURM_NTASKS:-no} tasks, $SLURM_TASKS_PER_NODE slots, $SLURM_CPUS_ON_NODE cores"
srun printenv SLURM_PROCID SLURM_TASKS_PER_NODE
