#!/bin/bash
#SBATCH --nodes=1 --sockets-per-node=3 --cpus-per-task=2 --mem-per-cpu=50
echo "$SLURM_NTASKS tasks, $SLURM_TASKS_PER_NODE slots, $SLURM_CPUS_ON_NODE cores"
srun printenv SLURM_PROCID | sort
