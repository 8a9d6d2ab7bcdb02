#!/bin/bash
#SBATCH --chdir=logs
#SBATCH --open-mode=append
#SBATCH -o earlier.out
echo "in $PWD, from $SLURM_SUBMIT_DIR"
