#!/bin/bash
# run: SBATCH_JOB_NAME=variable SBATCH_OUTPUT=variable.out SBATCH_MEM_PER_NODE=100 sbatch --wait --out=flag.out "$script"
#SBATCH --job=directive --part=main --cpus-per-t=2
#SBATCH -A lab --no-requeue --nodes=1-1
variables
