#!/bin/bash -e
#SBATCH --requeue

# The directives end at the first command.
echo "$SLURM_JOB_NAME"
#SBATCH --job-name=late
(exit 3)
echo "not reached"
