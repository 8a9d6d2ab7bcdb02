#!/usr/bin/env python3
#SBATCH --ntasks-per-node=2
#SBATCH --mem=0
import os, subprocess, sys
print(os.environ["SLURM_NTASKS"], flush=True)
subprocess.run(["srun", "-n1", "echo", "from a step"], check=True)
sys.exit(42)
