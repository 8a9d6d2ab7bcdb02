#!/bin/bash
# run: RATE=0.1 sbatch --wait --export=ALL,RATE,SEED=7 -o all.out "$script" && sbatch --wait --export=SEED=8 -o one.out "$script"
#SBATCH --export=NONE
echo "rate $RATE, seed $SEED, environment $CONDA_DEFAULT_ENV"
