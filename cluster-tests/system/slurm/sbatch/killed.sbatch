#!/bin/bash
#SBATCH --mem=100
exec 2> /dev/null
# The tasks of a killed srun are gone before the next step gets their core.
srun flock held sh -c 'touch started; sleep 1000' &
until [ -e started ]; do sleep 0.2; done
kill -KILL $!
srun flock -n held echo alone
