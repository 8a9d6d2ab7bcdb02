"""One turn of one system, in a fresh process: `measure.py SYSTEM CALLS PART…`. `compare.py` runs it, isolated.

It prints the samples of each figure as JSON. Systems are imported only when they start, because the import is part of that figure.
"""

import functools
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import embedding
import large_data

SLOTS = 2
CALL_SECONDS = 0.010
IMPORTING_CALLS = 200
IMPORTING_CALL_SECONDS = 0.050
IDLE_CALLS = 30
IDLE_INTERVAL = 0.05
# 10 MB.
GRID_SHAPE = (25_000, 50)
# Systems continue to start helper processes after their first result.
SETTLE_DELAY = 2.0
# The lower bound for a call: a warm task without files and without the runner.
BARE_TASK = "bare task"

Function = Callable[[int], int]
Samples = dict[str, list[float]]


class System(NamedTuple):
    """All wait for their results. `submit` makes a call of its own for each item, and so does `batch`, with the system's batching."""

    submit: Callable[[Function, range], list[int]]
    map: Callable[[Function, range], list[int]]
    batch: Callable[[Function, range], list[int]] | None = None


@contextmanager
def start_hodei() -> Iterator[System]:
    import hodei

    def submit(pool: Executor, function: Function, items: range) -> list[int]:
        return [future.result() for future in [pool.submit(function, item) for item in items]]

    with (
        hodei.local(workers=SLOTS, nodes=3) as cluster,
        cluster.executor(warm=True, interrupt=False) as pool,
        cluster.executor(batch=True) as batching,
    ):
        yield System(
            functools.partial(submit, pool),
            lambda function, items: list(cluster.map(function, items, warm=True)),
            functools.partial(submit, batching),
        )


@contextmanager
def start_bare_tasks() -> Iterator[System]:
    import hodei

    def submit(_: Function, items: range) -> list[int]:
        """Calls no function, so it returns the items that the measured functions would."""
        spec = {"warm": "bare", "array": {"ids": f"1-{len(items)}"}}
        cluster.run([sys.executable, Path(__file__).with_name("bare_task.py")], spec=spec).check()
        return list(items)

    with hodei.local(workers=SLOTS, nodes=3) as cluster:
        yield System(submit, submit)


@contextmanager
def start_multiprocessing() -> Iterator[System]:
    import multiprocessing

    with multiprocessing.Pool(SLOTS) as pool:
        yield System(functools.partial(pool.map, chunksize=1), pool.map)


@contextmanager
def start_dask() -> Iterator[System]:
    from distributed import Client, LocalCluster

    with (
        LocalCluster(n_workers=SLOTS, threads_per_worker=1, host="127.0.0.1", dashboard_address=None) as cluster,
        Client(cluster) as client,
    ):
        # Dask may answer a pure call with the result of an earlier one.
        yield System(
            lambda function, items: client.gather([client.submit(function, item, pure=False) for item in items]),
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

    def submit(function: Function, items: range) -> list[int]:
        return list(ray.get(list(map(remote(function).remote, items))))

    # If Ray detects a TPU, it asks Google's metadata service about it.
    with ray.init("local", num_cpus=SLOTS, num_gpus=0, resources={"TPU": 0}, include_dashboard=False):
        yield System(submit, submit)


SYSTEMS: dict[str, Callable[[], AbstractContextManager[System]]] = {
    "Hodei": start_hodei,
    BARE_TASK: start_bare_tasks,
    "multiprocessing": start_multiprocessing,
    "Dask": start_dask,
    "Ray": start_ray,
}


def work(item: int, seconds: float = CALL_SECONDS) -> int:
    """Counts the CPU time of this thread alone, so that whatever else takes the core or the GIL makes the call longer."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        sum(range(1000))
    return item


def import_and_work(item: int) -> int:
    import sklearn.linear_model  # noqa: F401

    return work(item, IMPORTING_CALL_SECONDS)


def timed(run: Callable[[Function, range], list[int]], function: Function, calls: int) -> float:
    start = time.perf_counter()
    result = run(function, range(calls))
    seconds = time.perf_counter() - start
    if result != list(range(calls)):
        raise RuntimeError(f"wrong result: {result!r:.200}")
    return seconds


def timed_when_idle(system: System) -> list[float]:
    """The first calls warm up each slot, and do not count."""
    function: Function = lambda item: abs(item)  # noqa: E731
    timed(system.submit, function, 10 * SLOTS)
    samples = []
    for _ in range(IDLE_CALLS):
        time.sleep(IDLE_INTERVAL)
        samples.append(timed(system.submit, function, 1))
    return samples


def measure_calls(name: str, calls: int, parts: list[str]) -> Samples:
    start = time.perf_counter()
    with SYSTEMS[name]() as system:
        samples = {"start": [time.perf_counter() - start + timed(system.submit, abs, 1)]}
        time.sleep(SETTLE_DELAY)
        measures: dict[str, Callable[[], list[float]]] = {
            "call": lambda: timed_when_idle(system),
            "empty": lambda: [timed(system.submit, lambda item: item, calls)],
            "batch": lambda: [timed(system.batch or system.submit, lambda item: item, calls)],
            "map": lambda: [timed(system.map, work, calls)],
            "imports": lambda: [timed(system.submit, import_and_work, IMPORTING_CALLS)],
        }
        return samples | {part: measure() for part, measure in measures.items() if part in parts}


def stored_mib() -> float:
    """The bundles on the node of the local cluster that has most."""
    sizes = [0]
    for directory in Path(os.environ["TMPDIR"]).rglob("bundles"):
        with suppress(OSError):
            sizes.append(sum(path.stat().st_size for path in directory.rglob("*") if path.is_file()))
    return max(sizes) / (1 << 20)


def measure_grid(name: str) -> Samples:
    """The first search starts the workers' processes, and the second finds them."""
    import joblib
    import numpy
    from sklearn.linear_model import LogisticRegression
    from sklearn.model_selection import GridSearchCV

    features = numpy.random.default_rng(0).normal(size=GRID_SHAPE)
    stored, is_over = [0.0], threading.Event()

    def search(jobs: int) -> list[float]:
        start = time.perf_counter()
        grid = GridSearchCV(LogisticRegression(), {"C": [0.1, 1, 10, 100]}, cv=5, n_jobs=jobs, refit=False, error_score="raise")
        grid.fit(features, features[:, 0] > features[:, 1])
        return [time.perf_counter() - start]

    def watch() -> None:
        while not is_over.wait(0.25):
            stored.append(stored_mib())

    if name == "loky":
        return {"grid": search(SLOTS), "grid again": search(SLOTS)}
    import hodei

    with hodei.local(workers=SLOTS, nodes=3) as cluster:
        hodei.register_joblib(cluster, warm=True)
        time.sleep(SETTLE_DELAY)
        threading.Thread(target=watch, daemon=True).start()
        with joblib.parallel_config(backend="hodei"):
            samples = {"grid": search(-1), "grid again": search(-1)}
        is_over.set()
        return samples | {"stored": [max(stored)]}


def measure_embedding(name: str, sentences: int) -> Samples:
    """The first pass starts the workers' processes and loads the model, and the second finds them warm."""
    import hodei

    with ExitStack() as stack:
        if name == "Ray":
            stack.enter_context(start_ray())
            workers = embedding.on_ray(SLOTS)
        else:
            workers = embedding.on_hodei(stack.enter_context(hodei.local(workers=SLOTS, nodes=3)))
        time.sleep(SETTLE_DELAY)

        embed_all = stack.enter_context(workers)
        return {figure: [embedding.timed(embed_all, sentences)] for figure in ("embed", "embed again")}


def measure_large_data(part: str) -> Samples:
    import hodei

    with hodei.local(workers=SLOTS, nodes=3) as cluster:
        time.sleep(SETTLE_DELAY)
        return {"bytes": [large_data.written_megabytes(cluster)]} if part == "bytes" else large_data.submit_seconds(cluster)


def measure(name: str, calls: int, parts: list[str]) -> Samples:
    match parts:
        case ["grid"]:
            return measure_grid(name)
        case ["embed"]:
            return measure_embedding(name, calls)
        case ["bytes" | "submit" as part]:
            return measure_large_data(part)
        case _:
            return measure_calls(name, calls, parts)


if __name__ == "__main__":
    # Only the figures go to stdout, whatever the systems print.
    with open(os.dup(1), "w") as figures:
        os.dup2(2, 1)
        name, calls, *parts = sys.argv[1:]
        json.dump(measure(name, int(calls), parts), figures)
