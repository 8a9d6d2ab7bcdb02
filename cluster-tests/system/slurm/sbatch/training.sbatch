#!/bin/bash -l
#SBATCH --job-name=resnet          # shown by squeue
#SBATCH --partition main
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --gres=gpu:a100:2
#SBATCH --mem=3G
#SBATCH --time=1-12:00:00
#SBATCH --output=logs/%x-%j.out
#SBATCH --error=logs/%x-%j.err
#SBATCH --mail-type=END,FAIL
#SBATCH --mail-user=ana@example.com
##SBATCH --exclusive

module load cuda/12.4
echo "$CONDA_DEFAULT_ENV $DATA"
variables
srun python3 -c 'import os, sys; print(os.environ["CUDA_VISIBLE_DEVICES"], os.environ["LOADED"]); print("50%", file=sys.stderr)'
