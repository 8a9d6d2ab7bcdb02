"""The parts `bytes` and `submit`: what a function with a large global costs."""

import os
import time
from concurrent.futures import Executor
from typing import Any

MAP_MEGABYTES = 50
MAP_ITEMS = 256
SUBMIT_MEGABYTES = 10
SUBMITS = 100

# The initializer sets it on the worker.
kept = b""


def written_megabytes(cluster: Any) -> float:
    """What the agent of a local cluster and its descendants write during a warm map."""
    table = os.urandom(MAP_MEGABYTES * 10**6)
    before = _written_bytes()
    values = list(cluster.map(lambda row: table[row], range(MAP_ITEMS), warm=True, progress=False))
    if bytes(values) != table[:MAP_ITEMS]:
        raise RuntimeError(f"wrong result: {values!r:.200}")
    return (_written_bytes() - before) / 10**6


def _written_bytes() -> int:
    """The counter of a process includes the children that have exited."""
    import psutil

    agent = next(it for it in psutil.Process().children(recursive=True) if it.name() == "hodei-agent")
    return sum(it.io_counters().write_chars for it in [agent, *agent.children(recursive=True)])


def submit_seconds(cluster: Any) -> dict[str, list[float]]:
    """The duration of each `submit` with `batch=True`, if the function refers to the data, and if the initializer gets it."""
    table = os.urandom(SUBMIT_MEGABYTES * 10**6)

    def keep(given: bytes) -> None:
        global kept
        kept = given

    def timed(pool: Executor, function: Any) -> list[float]:
        samples = []
        futures = []
        with pool:
            for row in range(SUBMITS):
                start = time.perf_counter()
                futures.append(pool.submit(function, row))
                samples.append(time.perf_counter() - start)

        if bytes(future.result() for future in futures) != table[:SUBMITS]:
            raise RuntimeError("wrong result")
        return samples

    return {
        "submit": timed(cluster.executor(batch=True), lambda row: table[row]),
        "submit with initargs": timed(cluster.executor(batch=True, initializer=keep, initargs=[table]), lambda row: kept[row]),
    }
