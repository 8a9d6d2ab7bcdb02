#!/usr/bin/env python3
"""Submits a job script of Snakemake, and prints the id of the job."""

import json
import os
import subprocess
import sys
import time
import uuid
from pathlib import Path

# Exit codes of hodei-node: the cluster is unavailable, or the outcome is unknown.
NO_ANSWER = (69, 75)
PROPERTIES = "# properties = "

script = sys.argv[1]
job = next(json.loads(line.removeprefix(PROPERTIES)) for line in Path(script).read_text().splitlines() if line.startswith(PROPERTIES))
resources = job["resources"]

options = [
    f"--name={job.get('rule') or job['groupid']}",
    f"--label=snakemake={os.environ['SNAKEMAKE_CLUSTER_SIDECAR_VARS']}",
    f"--env=PATH={os.environ['PATH']}",
    f"--cpu={job['threads']}",
    # With a key, a repeated request creates no second job.
    f"--idempotency-key={uuid.uuid4()}",
]
if "mem_mib" in resources:
    options.append(f"--memory={resources['mem_mib']}MiB")
if "runtime" in resources:
    options.append(f"--timeout={resources['runtime']}m")

command = ["hodei-node", "job", "submit", "--output=quiet", "--request-timeout=3s", *options, "--", script]
while (code := subprocess.call(command)) in NO_ANSWER:
    print("hodei: retrying the submission", file=sys.stderr)
    time.sleep(1)
sys.exit(code)
