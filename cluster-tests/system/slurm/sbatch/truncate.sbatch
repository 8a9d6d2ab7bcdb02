#!/bin/bash
#SBATCH -o logs/earlier.out
#SBATCH -e /dev/null
seq 200000
echo lost >&2
