#!/bin/bash
#SBATCH --ntasks=2 --gpus=2 --mem-per-cpu=100 --kill-on-invalid-dep=yes
export A=0 B=2
show='echo "[$A] [$B] $SLURM_PROCID"'
srun -n 1 --export=ALL,C=1 --time=5 -p main /bin/sh -c 'echo "$B $C"'
srun -n 1 --export=NONE --distribution=block /bin/sh -c "$show"
srun -n 1 --export=A=1 --wait=0 --mpi=pmi2 /bin/sh -c "$show"
srun -n 1 --export=B -v /bin/sh -c "$show" 2> /dev/null
srun --gpu-bind=closest echo bound
srun --gpu-bind=single:1 sh -c 'echo "$CUDA_VISIBLE_DEVICES"' | sort
srun --wait=1 sh -c '[ $SLURM_PROCID = 0 ] || sleep 1000' 2> /dev/null || echo "stopped"
scontrol show job "$SLURM_JOB_ID" | grep -oE '(JobId|JobState|WorkDir|StdOut)=[^ ]*'
# Slurm has these errors too, so the job succeeds.
srun -n 3 true 2> /dev/null || echo "too many"
scontrol -d show job "$SLURM_JOB_ID" > /dev/null && scontrol show config &> /dev/null && srun --version > /dev/null && echo "queries"
