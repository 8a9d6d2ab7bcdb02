#!/bin/bash
#SBATCH --ntasks=2 --gpus=2 --mem-per-cpu=100
# Each step has a GPU to itself.
for run in 1 2 3 4; do
  srun --exact -N1 -n1 --gpus=1 sh -c 'mkdir "gpu$CUDA_VISIBLE_DEVICES" && sleep 1 && rmdir "gpu$CUDA_VISIBLE_DEVICES" && echo alone' 2> /dev/null &
done
wait
