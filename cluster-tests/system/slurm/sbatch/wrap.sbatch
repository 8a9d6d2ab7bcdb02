#!/bin/bash
# run: sbatch --wait < "$script" && sbatch -W -c2 --wrap 'echo "$SLURM_JOB_NAME $SLURM_CPUS_PER_TASK"; exit 6'
#SBATCH -o stdin.out
echo "from stdin"
