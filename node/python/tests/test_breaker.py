"""When a failing initializer stops an array."""

import os
from pathlib import Path

import pytest
from gate import Gate
from harness import Fleet, eventually

import hodei


def test_a_map_stops_while_nobody_waits_and_can_be_retried(cluster: hodei.Cluster, gate: Gate) -> None:
    results = cluster.map(abs, range(60), initializer=lambda: gate.note("load").typo, max_parallel=2)
    eventually(results.done)
    assert len(gate.calls()) < 60

    for reader in (results, cluster.attach(results.job.id)):
        errors = reader.collect(return_exceptions=True)
        assert all(type(error) is hodei.InitializerFailed and "typo" in str(error) for error in errors)
    assert list(results.retry(initializer=int, chunksize=30)) == list(range(60))


def test_an_executor_stops_the_calls_that_the_cluster_has(cluster: hodei.Cluster, gate: Gate) -> None:
    with cluster.executor(initializer=lambda: gate.hold("load").typo) as pool:
        # No task is submitted while the lock is held, so all get into one array.
        with pool._changed:
            futures = [pool.submit(abs, number) for number in range(100)]
        gate.open()

    assert {type(future.exception()) for future in futures} == {hodei.InitializerFailed}
    assert len(gate.calls()) < 100


def test_a_crashed_initializer_stops_the_map(cluster: hodei.Cluster, gate: Gate) -> None:
    results = cluster.map(abs, range(60), initializer=lambda: os._exit(gate.note("load")), max_parallel=2)
    assert all("runs the initializer exited" in str(error) for error in results.collect(return_exceptions=True))
    assert len(gate.calls()) < 60


@pytest.mark.parametrize("strict", [False, True])
def test_an_executor_outlasts_crashes_and_names_their_place(cluster: hodei.Cluster, gate: Gate, strict: bool) -> None:
    class Fatal:
        def __reduce__(self) -> tuple[object, ...]:
            return os._exit, (1,)

    def load() -> None:
        if gate.note("load") == 1:
            os._exit(1)

    with cluster.executor(initializer=load, strict=strict, send=".") as pool:
        assert "runs the initializer exited" in str(pool.submit(abs, -1).exception())
        assert "initializer" not in str(pool.submit(abs, Fatal()).exception())
        assert pool.submit(abs, -1).result() == 1


def test_an_import_that_all_workers_lack_stops_the_executor(cluster: hodei.Cluster, gate: Gate) -> None:
    with cluster.executor(initializer=lambda: __import__(gate.hold("absent"))) as pool:
        with pool._changed:
            futures = [pool.submit(abs, number) for number in range(60)]
        gate.open()

    assert {type(future.exception()) for future in futures} == {hodei.InitializerFailed}
    assert len(gate.calls()) < 60
    with pytest.raises(hodei.InitializerFailed, match="no module named 'absent'"):
        pool.submit(abs, 1)


def test_a_long_call_keeps_the_map_running(cluster: hodei.Cluster, gate: Gate) -> None:
    def load() -> None:
        gate.note("load")
        if os.environ["HODEI_TASK_ID"] != "0":
            raise MemoryError

    results = cluster.map(gate.hold, range(12), initializer=load, max_parallel=2)
    eventually(lambda: gate.calls().count("load") == 12)
    gate.open()
    assert results[0] == 0


def test_an_initializer_that_succeeds_late_keeps_the_map_running(cluster: hodei.Cluster, gate: Gate) -> None:
    def load() -> None:
        task = os.environ["HODEI_TASK_ID"]
        gate.note("load")
        if task == "0":
            gate.hold("slow failure")
        if task != "6":
            raise MemoryError

    results = cluster.map(gate.hold, range(16), initializer=load, max_parallel=2)
    eventually(lambda: "6" in gate.calls())
    task = cluster._connection.get(f"/jobs/{results.job.id}%5B6%5D")
    eventually(lambda: cluster._connection.get(f"/jobs/{task['id']}/explain")["progress"])

    gate.open("slow failure")
    eventually(lambda: gate.calls().count("load") == 16)
    gate.open()
    assert results[6] == 6


def test_one_bad_worker_does_not_stop_the_map(tmp_path: Path, gate: Gate) -> None:
    def load() -> None:
        if "broken" in os.environ["PATH"]:
            raise OSError(gate.note("failure"))
        gate.hold("slow")

    with Fleet(tmp_path, nodes=1, agents=1, slots=1) as fleet:
        fleet.start()
        fleet.add_agent(env={"PATH": f"{fleet.env['PATH']}:/broken"})
        with fleet.connect() as cluster:
            results = cluster.map(abs, range(12), initializer=load)
            eventually(lambda: gate.calls().count("failure") >= 3)
            gate.open()
            assert len(results.failures()) < 12
            assert results.job.info["array"]["cancelled"] == 0
