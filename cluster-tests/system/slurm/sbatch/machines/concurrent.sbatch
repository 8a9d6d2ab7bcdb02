#!/bin/bash
#SBATCH --nodes=2 --ntasks=2 --mem-per-cpu=100
# Each step has a machine to itself.
for run in 1 2 3 4; do
  srun --exact -N1 -n1 sh -c 'mkdir "$SLURMD_NODENAME" && sleep 1 && rmdir "$SLURMD_NODENAME" && echo alone' 2> /dev/null &
done
wait
