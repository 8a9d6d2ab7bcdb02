#!/usr/bin/env python3
"""Prints the state of a job for Snakemake: running, success or failed. Any other output or exit code fails the workflow."""

import json
import subprocess
import sys

# Exit codes of hodei-node: the cluster is unavailable, or the outcome is unknown.
NO_ANSWER = (69, 75)


def status(job: str) -> str:
    answer = subprocess.run(["hodei-node", "job", "get", "--output=json", "--request-timeout=3s", job], capture_output=True, text=True)
    if answer.returncode in NO_ANSWER:
        print(f"hodei: the cluster does not answer; assuming that job {job} still runs", file=sys.stderr)
        return "running"
    if answer.returncode != 0:
        error = json.loads(answer.stderr.splitlines()[-1])
        if error["code"] != "unknown_job":
            sys.exit(f"hodei: {error['message']}")
        state = "removed"
    else:
        state = json.loads(answer.stdout)["state"]
    if state in ("Pending", "Scheduled", "Running"):
        return "running"
    if state == "Succeeded":
        return "success"
    print(f"hodei: job {job}: {state}", file=sys.stderr)
    return "failed"


print(status(sys.argv[1]))
