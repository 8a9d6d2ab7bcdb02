#!/bin/bash
#SBATCH --ntasks=2
exec 2> /dev/null
srun sh -c 'exit $((SLURM_PROCID + 2))'; echo "highest: $?"
srun -n 1 sh -c 'kill -KILL $$'; echo "killed: $?"
srun no-such-program; echo "missing: $?"
srun -n 3 true; echo "too many: $?"
srun --no-such-flag true || echo "unknown flag"
srun --kill-on-bad-exit=1 sh -c '[ $SLURM_PROCID = 0 ] || sleep 1000; exit 1' || echo "stopped"
srun -n 1 sh -c 'exit 5'
