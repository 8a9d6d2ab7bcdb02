executor: cluster-generic
# Snakemake finds these commands in the profile's directory.
cluster-generic-submit-cmd: submit.py
cluster-generic-status-cmd: status.py
cluster-generic-cancel-cmd: cancel.sh
cluster-generic-sidecar-cmd: sidecar.sh
jobs: 100
seconds-between-status-checks: 1
# How long a shared file system may take to show a job's output, in seconds.
latency-wait: 60
