#!/bin/bash
#SBATCH --ntasks=2 --mem=100
# Each task stops in the middle of a line, as a program with a buffer does.
lines='seq -f "$SLURM_PROCID-%097g" 100 | { dd bs=4096 count=1 iflag=fullblock status=none; sleep 0.5; echo warning >&2; cat; }'
lengths() { awk '{ print length }' | sort -n | uniq -c; }
srun sh -c "$lines" 2>&1 | lengths
srun --output=both sh -c "$lines" && lengths < both && rm both
srun --label printf 'a\n\nno newline' | sort
srun printf x
# Each step needs all memory.
for run in 1 2; do
  srun --exact -n 1 -c 1 --mem=100 sh -c 'mkdir memory && sleep 1 && rmdir memory && echo "$SLURM_CPUS_ON_NODE"' 2> /dev/null &
done
wait
