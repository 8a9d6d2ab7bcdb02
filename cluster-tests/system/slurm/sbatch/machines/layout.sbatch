#!/bin/bash
#SBATCH --nodes=3 --ntasks-per-node=2 --cpus-per-task=2 --mem=100
variables
where() { srun --label "$@" sh -c 'echo $SLURMD_NODENAME $SLURM_NODEID $SLURM_LOCALID $SLURM_NTASKS $SLURM_STEP_NODELIST' 2> /dev/null | sort; }
where
where --nodes=3 --ntasks=3 --ntasks-per-node=1
where --nodes=3 --ntasks=6 --distribution=cyclic
where --nodes=1 --ntasks=1 --nodelist=n3
where --nodes=1 --ntasks=2 --relative=1
where --nodes=2 --ntasks=2 --ntasks-per-node=1 --nodelist='n[2-3]'
where --nodes=2 --ntasks=4 --exclude=n2
where --nodelist=n2
srun --nodes=4 true 2> /dev/null || echo "too many"
