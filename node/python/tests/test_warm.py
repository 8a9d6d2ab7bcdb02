"""Warm processes and initializers."""

import os
import random
import signal
import sys
import time
from concurrent.futures import BrokenExecutor

import pytest

import hodei
from hodei import _batch

model = None


def until_reused(call):
    """Makes calls until a process gets its second one, and returns both results, each of which begins with the pid."""
    seen = {}
    for _ in range(50):
        result = call()
        if result[0] in seen:
            return seen[result[0]], result
        seen[result[0]] = result
    pytest.fail("no process was reused")


def test_only_warm_calls_share_a_process(cluster):
    assert len(set(cluster.map(lambda _: os.getpid(), range(6), chunksize=1, max_parallel=1))) == 6
    tasks = list(cluster.map(lambda _: (os.getpid(), os.environ["HODEI_TASK_ID"]), range(6), chunksize=1, max_parallel=1, warm=True))
    assert len({pid for pid, _ in tasks}) < 6 and [task for _, task in tasks] == list("012345")


def test_a_call_leaves_no_directory_variable_or_seed_to_the_next(cluster):
    def disturb():
        found = os.getpid(), os.listdir() != os.listdir("/"), os.getenv("LEFT"), os.getenv("GIVEN"), random.random()
        os.chdir("/")
        os.environ.update(LEFT="behind", GIVEN="changed")
        random.seed(0)
        return found

    with cluster.executor(warm=True, env={"GIVEN": "given"}) as pool:
        first, second = until_reused(lambda: pool.submit(disturb).result())
    assert first[1:4] == second[1:4] == (True, None, "given")
    assert second[4] != random.Random(0).random()


def test_an_exception_fails_its_task_and_a_retry_is_warm(cluster):
    results = cluster.map(lambda n: 1 / n, [0, 0], warm=True)
    assert (len(results.failures()), results.job.status) == (2, "FAILED")
    assert list(results.retry(lambda _: "HODEI_WARM_ATTEMPT" in os.environ)) == [True, True]


def test_a_crash_in_a_reused_process_fails_only_its_item(cluster, gate):
    def call(item):
        gate.note(item)
        if item % 3 == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return item, os.environ["HODEI_TASK_ID"]

    values = cluster.map(call, range(9), chunksize=3, max_parallel=1, warm=True).collect(return_exceptions=True)
    assert [type(value) for value in values[1::3]] == [hodei.TaskFailed] * 3
    assert [value for value in values if type(value) is tuple] == [(item, str(item // 3)) for item in range(9) if item % 3 != 1]
    assert gate.calls() == list("012345678")


@pytest.mark.parametrize("warm", [None, False])
def test_calls_see_what_the_initializer_has_set(cluster, gate, warm):
    cache = type("Cache", (), {"value": None})

    def load(name):
        global model
        model, cache.value = name, gate.note(os.getpid())

    def predict(_):
        return os.getpid(), model, cache.value

    options = {"initializer": load, "initargs": ["loaded"], "warm": warm}
    with cluster.executor(1, **options) as pool:
        values = list(pool.map(predict, range(4)))
    results = cluster.map(lambda n: 1 / n, [0], **options)
    assert {value[1:] for value in [*values, *results.retry(predict)]} == {("loaded", 1)}
    assert (len({pid for pid, _, _ in values}) == 4) == (warm is False)


def test_an_initializer_that_fails_breaks_the_executor(cluster):
    with cluster.executor(1, interrupt=False, initializer=int, initargs=["x"]) as pool:
        first = pool.submit(abs, 1)
        assert isinstance(first.exception(), BrokenExecutor) and "ValueError: invalid literal" in str(first.exception())
        with pytest.raises(hodei.InitializerFailed):
            pool.submit(abs, 1)
    errors = cluster.map(abs, [1, 2], chunksize=2, initializer=sys.exit).collect(return_exceptions=True)
    assert [type(error) for error in errors] == [hodei.InitializerFailed] * 2


def test_a_call_that_no_worker_can_load_fails_alone(cluster):
    with cluster.executor(warm=True) as pool:
        futures = [pool.submit(abs, -1), pool.submit(id, pytest.fail), *(pool.submit(abs, -n) for n in range(8))]
    assert type(futures[1].exception()) is hodei.WorkerError and "no module named '_pytest'" in str(futures[1].exception())
    assert [future.result() for future in futures[2:]] == list(range(8))
    assert [failure.index for failure in cluster.map(id, [pytest.fail, 1, 2], max_parallel=1).failures()] == [0]


def test_a_function_that_no_worker_can_load_fails_its_map_once(cluster):
    results = cluster.map(pytest.fail, range(6), max_parallel=2)
    assert [type(error) for error in results.collect(return_exceptions=True)] == [hodei.WorkerError] * 6
    assert results.wait().job.info["array"]["failed"] <= 2


def test_bad_options(cluster):
    for options in ({"warm": "key"}, {"initializer": 7}, {"initargs": [1]}):
        with pytest.raises(TypeError, match=r"warm: |initializer: "):
            cluster.executor(**options)


def test_other_large_arguments_keep_the_process(cluster):
    with cluster.executor(warm=True) as pool:
        until_reused(lambda: pool.submit(lambda data: (os.getpid(), len(data)), os.urandom(300_000)).result())


def test_short_calls_share_tasks_and_each_runs_once(cluster, tmp_path):
    def call(number):
        with open(tmp_path / "calls", "a") as file:
            print(number, file=file)
        if number == 700:
            time.sleep(0.5)
        if number == 800:
            os._exit(1)
        return 1 / (number - 900), os.environ["HODEI_JOB_ID"]

    with cluster.executor(warm=True, interrupt=False) as pool:
        futures = [pool.submit(call, number) for number in range(1000)]
    errors = {number: type(future.exception()) for number, future in enumerate(futures) if future.exception()}
    values = {number: future.result() for number, future in enumerate(futures) if number not in errors}
    assert errors == {800: hodei.TaskFailed, 900: ZeroDivisionError}
    assert all(value == 1 / (number - 900) for number, (value, _) in values.items())
    assert sorted(map(int, (tmp_path / "calls").read_text().split())) == list(range(1000))
    assert len({job for _, job in values.values()}) < len(values)


def test_a_node_that_does_not_know_the_option_runs_calls_cold(cluster, monkeypatch):
    """The node refuses a field that it does not know, as that of release 0.4.0 refuses `warm`."""
    monkeypatch.setattr(_batch, "HINTS", ("newer",))
    monkeypatch.setattr("hodei._runtime.Runtime.job_file", lambda _, spec: {**spec, "newer": "key"})
    assert list(cluster.map(abs, [-1])) == [1]
