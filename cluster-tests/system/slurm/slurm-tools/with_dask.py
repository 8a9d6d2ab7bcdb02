"""Scales a Dask cluster up and down. Prints its sizes, and a result."""

import os
import subprocess
import time

from dask_jobqueue import SLURMCluster
from distributed import Client

SCALING_TIMEOUT = 180


def square(number: int) -> tuple[int, bool]:
    return number * number, "SLURM_JOB_ID" in os.environ


def scale(cluster: SLURMCluster, client: Client, wanted: int) -> str:
    """Returns the sizes once they are as wanted, or at the timeout."""
    cluster.scale(jobs=wanted)
    deadline = time.monotonic() + SCALING_TIMEOUT
    while True:
        workers = len(client.nthreads())
        jobs = len(subprocess.check_output(["squeue", "--noheader", "--name", "dask-worker"]).splitlines())
        if workers == jobs == wanted or time.monotonic() > deadline:
            return f"{workers} workers, {jobs} jobs"
        time.sleep(0.5)


def main() -> None:
    cluster = SLURMCluster(
        cores=1,
        memory="1GB",
        log_directory="logs",
        scheduler_options={"host": "127.0.0.1", "dashboard": False, "dashboard_address": "127.0.0.1:0"},
        worker_extra_args=["--host", "127.0.0.1", "--no-dashboard"],
    )
    with cluster, Client(cluster) as client:
        print("up:", scale(cluster, client, 3))
        results = client.gather(client.map(square, range(100)))
        print("sum:", sum(value for value, _ in results), all(is_in_job for _, is_in_job in results))
        print("down:", scale(cluster, client, 1))


if __name__ == "__main__":
    main()
