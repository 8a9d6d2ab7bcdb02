#!/bin/bash
#SBATCH --job-name="two words"
#SBATCH --output='%x.%u.%N.%%.%a.%s.%3t.%z.out'
#SBATCH --error=literal\\%j.err
echo out
echo err >&2
