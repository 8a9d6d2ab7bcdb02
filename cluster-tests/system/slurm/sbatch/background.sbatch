#!/bin/bash
#SBATCH --time 5:00
PATH=/usr/bin:/bin
sleep 1000 &
srun echo "with another PATH"
trap 'echo "at the exit"' EXIT
