#!/bin/sh
#SBATCH --array=1,3,5-11:2
#SBATCH --mem-per-cpu=500
variables
exit "$SLURM_ARRAY_TASK_ID"
