"""The executor, and the libraries that use it."""

import asyncio
import concurrent.futures
import operator
import os
import pickle
import random
import sys
import threading
from collections import Counter

import psutil
import pytest
from harness import eventually, is_gone

import hodei
from hodei.calls import _packing


def test_submit_and_map(cluster):
    with cluster.executor(env={"GREETING": "hello"}) as pool:
        assert isinstance(pool, concurrent.futures.Executor)
        futures = [
            pool.submit(int, "ff", base=16),
            pool.submit(os.getenv, "GREETING"),
            pool.submit(int, "x"),
            pool.submit(id, threading.Lock()),
        ]
        assert list(pool.map(operator.mul, range(3), range(1, 9))) == [0, 2, 6]
        pids = list(pool.map(lambda _: os.getpid(), range(4), chunksize=2))
    assert pids[0] == pids[1] != pids[2] == pids[3]
    assert [future.result(0) for future in futures[:2]] == [255, "hello"]
    assert [type(future.exception(0)) for future in futures[2:]] == [ValueError, pickle.PicklingError]
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 1)


def test_a_refused_submission_fails_its_future(cluster):
    with cluster.executor(memory="plenty") as pool:
        assert type(pool.submit(abs, 1).exception()) is hodei.InvalidRequest


def test_cancel_stops_a_call_that_runs_and_no_other(cluster, gate):
    pool = cluster.executor()
    a, cancelled, b = [pool.submit(gate.hold, "a"), pool.submit(lambda: gate.hold(os.getpid())), pool.submit(gate.hold, "b")]
    eventually(lambda: len(gate.calls()) == 3)
    process = psutil.Process(int(gate.calls()[0]))
    assert not cancelled.running() and cancelled.cancel()
    eventually(lambda: is_gone(process))
    gate.open()
    assert (a.result(), b.result()) == ("a", "b")


def test_max_workers_queues_calls_and_a_cancelled_one_never_runs(cluster, fleet, gate):
    pool = cluster.executor(max_workers=2)
    a, b, c, d, e = (pool.submit(gate.hold, item) for item in "abcde")
    eventually(lambda: len(gate.calls()) >= 2)
    assert c.cancel()
    gate.open("b")
    assert b.result() == "b"
    eventually(lambda: len(gate.calls()) >= 3)
    assert gate.calls() == list("abd")
    pool.shutdown(cancel_futures=True)
    assert a.cancelled() and d.cancelled() and e.cancelled()
    eventually(lambda: not fleet.open_jobs())
    assert gate.calls() == list("abd")


def test_without_interrupt_a_call_that_runs_is_not_cancelled(cluster, gate):
    pool = cluster.executor(1, interrupt=False)
    running, queued = pool.submit(gate.hold, "a"), pool.submit(gate.hold, "b")
    eventually(gate.calls)
    assert running.running() and not running.cancel() and not queued.running()
    pool.shutdown(wait=False, cancel_futures=True)
    gate.open()
    assert (running.result(), queued.cancelled(), gate.calls()) == ("a", True, ["a"])


def test_without_interrupt_all_slots_are_used_and_close_stops_the_calls(cluster, fleet, gate):
    pool = cluster.executor(interrupt=False)
    futures = [pool.submit(gate.hold, item) for item in range(20)]
    eventually(lambda: len(gate.calls()) == fleet.slots)
    cluster.close()
    assert type(futures[0].exception(0)) is hodei.TaskFailed and futures[-1].cancelled()
    eventually(lambda: not fleet.open_jobs())


def test_close_cancels_the_calls(cluster, fleet, gate):
    future = cluster.executor().submit(gate.hold, "a")
    eventually(gate.calls)
    cluster.close()
    assert future.cancelled()
    eventually(lambda: not fleet.open_jobs())


def test_a_callback_can_submit(cluster):
    second = concurrent.futures.Future()
    with cluster.executor(max_workers=1) as pool:
        pool.submit(abs, -1).add_done_callback(lambda first: second.set_result(pool.submit(operator.add, first.result(), 1)))
        assert second.result().result() == 2


@pytest.mark.parametrize(("interrupt", "batch"), [(True, False), (False, False), (False, True)])
def test_a_model_of_submit_cancel_and_shutdown(cluster, fleet, gate, monkeypatch, seed, interrupt, batch):
    """A cancelled call that is held never returns, so the cluster becomes idle only if its task was stopped."""
    rng, settled = random.Random(seed), Counter()
    pool = cluster.executor(rng.choice([None, 1, 3]), interrupt=interrupt, batch=batch, warm=seed % 2 == interrupt)
    monkeypatch.setattr(_packing.Durations, "calls_per_task", lambda _, kind: 2 + seed % 4)
    futures, cancelled = [], set()

    def call(number):
        gate.hold(number)
        if number % 7 == 4:
            os._exit(1)
        return number if number % 3 else [][number]

    def finish(numbers):
        for number in set(numbers) - cancelled:
            gate.open(number)

    for _ in range(16):
        step = rng.choice(["submit", "submit", "submit", "cancel", "open", "wait"]) if futures else "submit"
        number = rng.randrange(len(futures) or 1)
        if step == "submit":
            for _ in range(rng.randint(1, 6) if batch else 1):
                futures.append(pool.submit(call, len(futures)))
                futures[-1].add_done_callback(lambda future: settled.update([future]))
        elif step == "cancel" and futures[number].cancel():
            cancelled.add(number)
        elif step == "open":
            finish([number])
        elif step == "wait":
            # Calls may start in any order, and the held ones keep their slots.
            finish(range(len(futures)))
            concurrent.futures.wait([futures[number]])
    if cancel_futures := rng.random() < 0.5:
        pool.shutdown(wait=interrupt, cancel_futures=True)
    finish(range(len(futures)))
    pool.shutdown()

    assert not concurrent.futures.wait(futures, timeout=0).not_done
    assert settled == Counter(futures)
    for number, future in enumerate(futures):
        if future.cancelled():
            assert number in cancelled or cancel_futures
            assert interrupt or str(number) not in gate.calls()
        elif number % 7 == 4:
            assert type(future.exception()) is hodei.TaskFailed
        else:
            assert number not in cancelled
            assert future.result() == number if number % 3 else type(future.exception()) is IndexError
    eventually(lambda: not fleet.open_jobs())
    assert len(set(gate.calls())) == len(gate.calls())


def test_asyncio(cluster, fleet, gate):
    async def main(pool):
        loop = asyncio.get_running_loop()
        held = loop.run_in_executor(pool, gate.hold, "a")
        values = await asyncio.gather(*(loop.run_in_executor(pool, abs, -n) for n in range(3)))
        held.cancel()
        return values

    with cluster.executor() as pool:
        assert asyncio.run(main(pool)) == [0, 1, 2]
    eventually(lambda: not fleet.open_jobs())


def test_dask(cluster):
    import dask

    leaves = [dask.delayed(lambda n: [(n, "HODEI_JOB_ID" in os.environ)])(n) for n in range(2)]
    with cluster.executor(python=sys.executable) as pool:
        assert dask.compute(dask.delayed(operator.add)(*leaves), scheduler=pool) == ([(0, True), (1, True)],)


def test_joblib_takes_the_newest_cluster_and_options(cluster, fleet):
    import joblib

    hodei.register_joblib(python=sys.executable)
    calls = [joblib.delayed(os.getenv)("PLACE")] * 2
    with joblib.parallel_config(backend="hodei", env={"PLACE": "worker"}):
        assert joblib.effective_n_jobs(-1) == fleet.slots
        assert joblib.Parallel(n_jobs=-1)(calls) == ["worker"] * 2
        assert joblib.Parallel(n_jobs=1)(calls) == [None] * 2
        assert joblib.Parallel(n_jobs=2, initializer=lambda: os.environ.update(PLACE="warm"))(calls) == ["warm"] * 2


def test_joblib_raises_an_exception_and_stops_the_other_calls(cluster, fleet, gate):
    import joblib

    hodei.register_joblib(python=sys.executable)
    with joblib.parallel_config(backend="hodei", cluster=cluster), pytest.raises(ZeroDivisionError):
        joblib.Parallel(n_jobs=2)([joblib.delayed(gate.hold)("a"), joblib.delayed(operator.truediv)(1, 0)])
    eventually(lambda: not fleet.open_jobs())
