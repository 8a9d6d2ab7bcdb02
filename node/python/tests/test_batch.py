"""`executor(batch=True)`. The model is in `test_executor.py`."""

import functools
import os
import pickle
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait

import pytest
from gate import Gate
from harness import eventually

import hodei
from hodei.calls import _packing
from hodei.worker._runner import BATCH_TIMEOUT


@pytest.fixture
def packed(cluster, monkeypatch):
    """Starts an executor whose calls wait until the first result is read, and then share tasks."""
    monkeypatch.setattr(_packing.Durations, "calls_per_task", lambda _, kind: 100)

    def submit_all(gate, function, items, **options):
        with cluster.executor(1, batch=True, **options) as pool:
            pool.submit(gate.hold, "first")
            futures = [pool.submit(function, item) for item in items]
            gate.open("first")
        return futures

    return submit_all


def test_only_a_function_that_has_proved_short_is_packed(cluster):
    def task(seconds):
        time.sleep(seconds)
        return os.environ["HODEI_JOB_ID"]

    with cluster.executor(1, batch=True) as pool:
        assert len(set(pool.map(task, [0.03] * 6))) == 6
        assert len(set(pool.map(task, [0] * 500))) < 100


def test_a_function_that_is_slow_to_load_is_packed(cluster):
    class SlowToLoad:
        def __reduce__(self):
            return time.sleep, (0.03,)

    ballast = SlowToLoad()
    with cluster.executor(1, batch=True) as pool:
        assert len(set(pool.map(lambda _: ballast or os.environ["HODEI_JOB_ID"], range(100)))) < 50


def test_the_size_of_a_task_follows_the_last_ones():
    durations = _packing.Durations()
    assert durations.calls_per_task("f") == 1
    durations.note("f", 1, 3.0)
    for _ in range(_packing.SAMPLES):
        assert durations.calls_per_task("f") == 1
        durations.note("f", 1, 1 / 1024)
    assert durations.calls_per_task("f") == 20
    durations.note("g", 1, 0.0)
    assert durations.calls_per_task("g") == _packing.MAX_CALLS


def test_a_fault_of_a_call_is_its_own(packed, gate):
    class Unloadable:
        def __reduce__(self):
            return int, ("x",)

    def call(item):
        gate.note(item)
        os.chdir("/")
        return os._exit(3) if item == "crash" else 1 // item

    futures = packed(gate, call, [1, 0, -1, "crash", 2, Unloadable(), 3])
    assert [it.result() for it in futures[::2]] == [1, -1, 0, 0]
    assert [type(it.exception()) for it in futures[1::2]] == [ZeroDivisionError, hodei.TaskFailed, hodei.WorkerError]
    assert gate.calls() == ["-1", "0", "1", "2", "3", "crash", "first"]


@pytest.mark.parametrize("items", [[1, 0, 2], [0, 1, 2]])
def test_a_call_that_kills_its_task_fails_alone(packed, gate, items):
    def call(item):
        if not item:
            os.kill(os.getppid(), signal.SIGKILL)
            os._exit(1)
        return item

    futures = dict(zip(items, packed(gate, call, items), strict=True))
    assert type(futures.pop(0).exception()) is hodei.TaskFailed
    assert [it.result() for it in futures.values()] == [1, 2]


def test_the_calls_after_a_slow_one_get_another_task(packed, gate):
    def call(seconds):
        gate.note(seconds)
        time.sleep(seconds)
        return os.environ["HODEI_JOB_ID"]

    slow, after = packed(gate, call, [0.3, 0])
    assert slow.result() != after.result()
    assert gate.calls() == ["0", "0.3", "first"]


@pytest.mark.parametrize("options", [{"timeout": 60}, {"spec": {"retry": {"max_attempts": 2}}}])
def test_a_timeout_or_a_retry_is_for_one_call(packed, gate, options):
    assert len({it.result() for it in packed(gate, lambda _: os.environ["HODEI_JOB_ID"], range(3), **options)}) == 3


@pytest.mark.parametrize("options", [{}, {"initializer": os.getpid}])
def test_arguments_and_assigned_variables_are_as_at_submit(packed, gate, options):
    shared, factor = [], 0

    def scaled(number):
        return number * factor

    def items():
        nonlocal factor
        for number in range(6):
            factor = number // 2
            shared.append(number)
            yield shared

    assert [it.result() for it in packed(gate, lambda it: scaled(it.pop()), items(), **options)] == [0, 0, 2, 3, 8, 10]


@pytest.mark.parametrize("size", [1, 70_000, 1 << 20])
def test_submit_always_reads_the_variables_and_map_once(cluster: hodei.Cluster, size: int) -> None:
    table = bytearray(size)

    def first(_: int) -> int:
        return table[0]

    def sweep() -> Iterator[int]:
        for rate in (1, 2, 3):
            table[0] = rate
            yield rate

    with cluster.executor(batch=True) as pool:
        futures = [pool.submit(first, rate) for rate in sweep()]
        assert [it.result() for it in futures] == [1, 2, 3]

        for chunksize in (1, 2):
            table[0] = 7
            assert list(pool.map(first, sweep(), chunksize=chunksize)) == [7, 7, 7]


class SlowToPickle:
    def __reduce__(self) -> tuple[object, ...]:
        time.sleep(0.02)
        return int, ()


@pytest.mark.parametrize("wrap", [lambda it: it, functools.partial])
def test_a_function_that_is_slow_to_pickle_gets_one_warning(
    cluster: hodei.Cluster, caplog: pytest.LogCaptureFixture, wrap: Callable[..., Callable[[int], object]]
) -> None:
    table = SlowToPickle()

    def look_up(_: int) -> object:
        return table

    for _ in range(2):
        with cluster.executor(batch=True) as pool:
            for number in range(8):
                pool.submit(wrap(look_up), number)

    [warning] = [it for it in caplog.messages if "initargs" in it]
    assert "each submit pickles look_up with the variables that it uses" in warning


def test_slow_arguments_a_map_and_initargs_get_no_warning(cluster: hodei.Cluster, caplog: pytest.LogCaptureFixture) -> None:
    table = SlowToPickle()
    with cluster.executor(batch=True, initializer=id, initargs=[table]) as pool:
        for _ in range(8):
            pool.submit(lambda argument: argument, table)
        list(pool.map(lambda _: table, [table] * 8))

    assert "initargs" not in caplog.text


def test_the_calls_of_a_task_share_their_function(packed: Callable[..., list[Future[int]]], gate: Gate) -> None:
    seen = []
    assert [it.result() for it in packed(gate, lambda item: seen.append(item) or len(seen), range(20))] != [1] * 20


@pytest.mark.parametrize("batch", [False, True])
def test_the_error_names_the_argument(cluster: hodei.Cluster, batch: bool) -> None:
    with cluster.executor(batch=batch) as pool:
        with pytest.raises(pickle.PicklingError, match=r"argument 2 \(Future\): .* pass its result\(\)"):
            pool.submit(lambda *_: None, 1, Future()).result()
        with pytest.raises(pickle.PicklingError, match=r"argument 'guards' \(list\)"):
            pool.submit(dict, guards=[threading.Lock()]).result()
    with pytest.raises(pickle.PicklingError, match=r"index 3 \(Future\)"):
        cluster.map(abs, [0, 1, 2, Future()], chunksize=2)


def test_calls_of_later_tasks_pass_a_slow_one(cluster, gate):
    def call(item):
        return gate.hold(item) if item else item

    with cluster.executor(batch=True) as pool:
        list(pool.map(call, [0] * 50))
        pool.submit(call, "slow")
        eventually(lambda: "slow" in gate.calls())
        later = wait([pool.submit(call, 0) for _ in range(3000)], 30)
        gate.open()
    assert not later.not_done


def test_the_error_names_what_cannot_be_pickled(cluster):
    with cluster.executor(batch=True) as pool:
        for name, error in [("an executor", pool.submit(lambda: pool).exception()), ("a cluster", pool.submit(id, cluster).exception())]:
            assert type(error) is pickle.PicklingError and f"{name} cannot be pickled" in str(error)


def test_the_output_of_all_calls_is_shown(packed, gate, capsys):
    packed(gate, print, "abc", stream_output=True)
    assert capsys.readouterr().out == "a\nb\nc\n"


@pytest.mark.parametrize("by_ctrl_c", [False, True])
def test_a_task_that_is_stopped_does_not_come_back(cluster, fleet, gate, monkeypatch, by_ctrl_c):
    monkeypatch.setattr(_packing.Durations, "calls_per_task", lambda _, kind: 100)
    pool = cluster.executor(1, batch=True)
    pool.submit(gate.note, "first")
    futures = [pool.submit(gate.hold, item) for item in "abc"]
    eventually(lambda: "a" in gate.calls())
    assert not futures[2].cancel()
    if by_ctrl_c:
        pool.__exit__(KeyboardInterrupt, KeyboardInterrupt(), None)
    else:
        fleet.cancel_all()
    assert [type(it.exception()) for it in futures] == [hodei.TaskFailed] * 3
    eventually(lambda: not fleet.open_jobs())
    assert gate.calls() == ["a", "first"]


def test_shutdown_cancels_the_calls_that_a_batch_hands_back(cluster: hodei.Cluster, gate: Gate, monkeypatch: pytest.MonkeyPatch) -> None:
    def slow(item: str) -> str:
        time.sleep(BATCH_TIMEOUT)
        return gate.hold(item)

    monkeypatch.setattr(_packing.Durations, "calls_per_task", lambda _, kind: 100)
    with cluster.executor(1, batch=True) as pool:
        pool.submit(gate.hold, "first")
        running, *others = [pool.submit(slow, item) for item in "abc"]
        gate.open("first")
        eventually(lambda: "a" in gate.calls())
        pool.shutdown(wait=False, cancel_futures=True)
        gate.open()

    assert running.result(0) == "a"
    assert [it.cancelled() for it in others] == [True, True]
    assert not wait(others, 0).not_done
    assert gate.calls() == ["a", "first"]


def test_bad_options(cluster):
    with pytest.raises(ValueError, match="interrupt:"):
        cluster.executor(batch=True, interrupt=True)
    with pytest.raises(TypeError, match="batch:"):
        cluster.executor(batch=100)
