"""One turn of one system, in a fresh process: `measure.py SYSTEM [CALLS]`. `compare.py` runs it, isolated.

With CALLS, it times a map. Without, it times the system's start and then single calls. It prints the seconds of each figure as JSON.
Systems are imported only when they start, because the import is part of that figure.
"""

import functools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

SLOTS = 2
CALL_SECONDS = 0.010
IDLE_CALLS = 6
IDLE_INTERVAL = 0.3
# Systems continue to start helper processes after their first result.
SETTLE_DELAY = 3.0

Function = Callable[[int], int]
Samples = dict[str, list[float]]


class System(NamedTuple):
    """Both wait for their results."""

    submit: Callable[[Function, int], int]
    map: Callable[[Function, range], list[int]]


@contextmanager
def start_hodei(nodes: int) -> Iterator[System]:
    import hodei

    with hodei.local(workers=SLOTS, nodes=nodes) as cluster, cluster.executor() as pool:
        yield System(
            lambda function, item: pool.submit(function, item).result(), lambda function, items: list(cluster.map(function, items))
        )


@contextmanager
def start_multiprocessing() -> Iterator[System]:
    import multiprocessing

    with multiprocessing.Pool(SLOTS) as pool:
        yield System(lambda function, item: pool.apply(function, [item]), pool.map)


@contextmanager
def start_dask() -> Iterator[System]:
    from distributed import Client, LocalCluster

    with (
        LocalCluster(n_workers=SLOTS, threads_per_worker=1, host="127.0.0.1", dashboard_address=None) as cluster,
        Client(cluster) as client,
    ):
        # Dask may answer a pure call with the result of an earlier one.
        yield System(
            lambda function, item: client.submit(function, item, pure=False).result(),
            lambda function, items: client.gather(client.map(function, items, pure=False)),
        )


@contextmanager
def start_ray() -> Iterator[System]:
    os.environ.update(
        RAY_USAGE_STATS_ENABLED="0",
        # On Linux too, this selects loopback. Otherwise Ray finds its address by connecting a socket to a public DNS server.
        RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",
        # The paths of its sockets may have only 107 bytes.
        RAY_TMPDIR="/dev/shm",
    )
    import ray

    @functools.cache
    def remote(function: Function) -> Any:
        """Registers a function once, as the decorator does. Ray rejects a built-in function without the lambda."""
        return ray.remote(lambda item: function(item))

    # If Ray detects a TPU, it asks Google's metadata service about it.
    with ray.init("local", num_cpus=SLOTS, num_gpus=0, resources={"TPU": 0}, include_dashboard=False):
        yield System(
            lambda function, item: ray.get(remote(function).remote(item)),
            lambda function, items: ray.get(list(map(remote(function).remote, items))),
        )


SYSTEMS: dict[str, Callable[[], AbstractContextManager[System]]] = {
    "Hodei, 1 node": lambda: start_hodei(1),
    "Hodei, 3 nodes": lambda: start_hodei(3),
    "multiprocessing": start_multiprocessing,
    "Dask": start_dask,
    "Ray": start_ray,
}


def work(item: int) -> int:
    """Counts the CPU time of this thread alone, so that whatever else takes the core or the GIL makes the call longer."""
    end = time.thread_time() + CALL_SECONDS
    while time.thread_time() < end:
        sum(range(1000))
    return item * item


def timed(call: Callable[[], object], expected: object) -> float:
    start = time.perf_counter()
    result = call()
    seconds = time.perf_counter() - start
    if result != expected:
        raise RuntimeError(f"wrong result: {result!r:.200}")
    return seconds


def timed_when_idle(call: Callable[[], object], expected: object) -> list[float]:
    """The first call warms up, and does not count."""
    samples = []
    for _ in range(1 + IDLE_CALLS):
        time.sleep(IDLE_INTERVAL)
        samples.append(timed(call, expected))
    return samples[1:]


def measure_map(name: str, calls: int) -> Samples:
    with SYSTEMS[name]() as system:
        system.map(work, range(10 * SLOTS))
        time.sleep(SETTLE_DELAY)
        return {"map": [timed(lambda: system.map(work, range(calls)), [item * item for item in range(calls)])]}


def measure_latency(name: str) -> Samples:
    start = time.perf_counter()
    with SYSTEMS[name]() as system:
        started = time.perf_counter() - start
        samples = {"start": [started + timed(lambda: system.submit(abs, -1), 1)]}
        time.sleep(SETTLE_DELAY)
        functions: dict[str, Function] = {"abs": abs, "lambda": lambda item: abs(item)}
        for label, function in functions.items():
            samples[f"submit {label}"] = timed_when_idle(functools.partial(system.submit, function, -1), 1)
            samples[f"map {label}"] = timed_when_idle(functools.partial(system.map, function, range(-1, 0)), [1])
        return samples


def measure_python() -> Samples:
    return {"start": timed_when_idle(lambda: subprocess.call([sys.executable, "-c", "pass"]), 0)}


if __name__ == "__main__":
    # Only the figures go to stdout, whatever the systems print.
    with open(os.dup(1), "w") as figures:
        os.dup2(2, 1)
        match sys.argv[1:]:
            case ["Python"]:
                json.dump(measure_python(), figures)
            case [name]:
                json.dump(measure_latency(name), figures)
            case [name, calls]:
                json.dump(measure_map(name, int(calls)), figures)
