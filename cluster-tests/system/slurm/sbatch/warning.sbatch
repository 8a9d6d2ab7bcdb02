#!/bin/bash
#SBATCH --time=2
#SBATCH --signal=B:USR1@115
trap 'echo "saving a checkpoint"; exit 9' USR1
sleep 1000 &
wait
