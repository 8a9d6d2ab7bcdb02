#!/bin/bash
# run: a=$(sbatch --parsable -a 1-2 "$script" a) && b=$(sbatch -d "afterok:$a" "$script" b 1 | awk '{print $4}') && sbatch -d "afterok:$b" "$script" never > /dev/null && c=$(sbatch --parsable --dependency="afternotok:$b" "$script" c) && sbatch --wait -d "afterany:$b:$c" "$script" d 4
#SBATCH -o order --open-mode=append
echo "$1"
exit "${2:-0}"
