#!/bin/bash
# run: sbatch --wait -J flag --cpus-per-task 2 -o flag.out "$script" -o 'a b' "it's" '' --wait -1
#SBATCH -J directive
#SBATCH -c 8
#SBATCH -o directive.out
printf '[%s]\n' "$@"
variables
