#!/bin/sh
# Runs beside Snakemake. It prints a label for the jobs of this run, and cancels the unfinished ones when Snakemake stops.
# cancel.sh is not enough: Snakemake gives it two seconds, and omits the jobs that it is submitting or checking at that moment.
run=$(cat /proc/sys/kernel/random/uuid)

cancel_unfinished() {
  hodei-node job list --label "snakemake=$run" --state pending --state scheduled --state running --output quiet |
    "$(dirname "$0")/cancel.sh" -
  exit
}

# Snakemake sends SIGTERM when it no longer submits jobs. Ctrl-C arrives earlier.
trap '' INT
trap cancel_unfinished TERM
echo "$run"
while kill -0 "$PPID" 2> /dev/null; do sleep 0.2; done
