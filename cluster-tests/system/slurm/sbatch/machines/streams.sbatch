#!/bin/bash
#SBATCH --nodes=2 --ntasks=2 --mem=100
exec 2> /dev/null
seq 50000 | srun --label cksum | sort
echo one | srun --input=1 --label cat
echo none | srun --input none cat
echo earlier > shared
srun --output=shared echo task
srun --open-mode=append --output=shared echo appended
srun --output='task-%t-%n' --error='error-%t' sh -c 'echo out; echo error >&2'
(cd logs && ulimit -s 4096 && umask 077 && VALUE=set srun sh -c 'echo "${PWD##*/} $(ulimit -s) $VALUE"')
srun sh -c 'exit $((SLURM_PROCID + 3))'; echo "highest: $?"
srun --kill-on-bad-exit sh -c '[ $SLURM_PROCID = 1 ] || sleep 1000; exit 1' || echo stopped
