#!/bin/bash
#SBATCH --ntasks=2
#SBATCH --gpus-per-task=1
#SBATCH --mem-per-gpu=1G
variables
srun sh -c 'echo "$SLURM_PROCID has $CUDA_VISIBLE_DEVICES"' | sort
