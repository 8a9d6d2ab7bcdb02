"""Server and worker of HyperQueue in one process.

Arguments: the program, how many times to run it, and the worker's cores. Says "ready", waits for a line, runs the tasks, says "done".
"""

import sys
import tempfile

from hyperqueue import Job, LocalCluster
from hyperqueue.cluster import WorkerConfig

program, tasks, cores = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
with tempfile.TemporaryDirectory() as folder, LocalCluster(worker_config=WorkerConfig(cores=cores)) as cluster:
    client = cluster.client()
    print("ready", flush=True)
    sys.stdin.readline()
    job = Job(default_workdir=folder)
    for _ in range(tasks):
        job.program([program], stdout=None if program == "/bin/true" else "%{TASK_ID}.out", stderr=None)
    client.wait_for_jobs([client.submit(job)])
    print("done", flush=True)
    sys.stdin.readline()
