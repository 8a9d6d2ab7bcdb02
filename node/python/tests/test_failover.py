"""Three nodes and two agents, which are killed while the client works."""

import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from harness import Fleet, Proxy, eventually

import hodei
from hodei.api._deadline import Deadline
from hodei.calls import _packing


@pytest.fixture(scope="module")
def large_fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("failover"), nodes=3, agents=2, slots=1) as fleet:
        fleet.start()
        yield fleet


@pytest.fixture
def fleet(large_fleet):
    large_fleet.heal()
    return large_fleet


def kill_node_of(cluster, fleet):
    fleet.node_at(cluster._connection.servers[0]).kill()


def test_a_named_map_outlives_its_client(cluster, client, gate):
    gate.open(0)
    process = client("""
        for value in hodei.connect().map(lambda n: gate.hold(n) ** 2, range(6), chunksize=1, name="orphan"):
            print(value)
    """)
    assert process.line() == "0"
    process.kill()
    process.wait()
    assert not cluster.attach("orphan").done()
    gate.open()
    assert client("print(list(hodei.connect().attach('orphan')))").line() == "[0, 1, 4, 9, 16, 25]"
    assert gate.calls() == list("012345")


def test_a_map_does_not_notice_the_death_of_its_node(fleet, cluster, gate):
    gate.open(0)
    values = iter(cluster.map(gate.hold, range(6)))
    assert next(values) == 0
    with ThreadPoolExecutor() as threads:
        rest = threads.submit(list, values)
        eventually(lambda: len(gate.calls()) >= 3)
        kill_node_of(cluster, fleet)
        gate.open()
        assert rest.result() == [1, 2, 3, 4, 5]


def test_only_the_end_of_a_job_needs_no_quorum(fleet, cluster):
    def wait_for(job):
        request = {"jobs": [{"job": job.id}], "timeout_ms": 500}
        return Deadline(3, job).request(cluster._connection, "POST", "/jobs/wait", request, 0.5)["items"]

    ended = cluster.run("true").check()
    waiting = cluster.run("true", pool="absent")
    for node in set(fleet.nodes) - {fleet.node_at(cluster._connection.servers[0])}:
        node.kill()

    assert [item["job"]["status"] for item in wait_for(ended)] == ["COMPLETED"]
    with pytest.raises(TimeoutError):
        wait_for(waiting)
    fleet.heal()


def test_a_followed_log_does_not_notice_the_death_of_its_node(fleet, cluster, tmp_path):
    lines = cluster.run(f"seq 1000; until [ -e {tmp_path}/go ]; do sleep 0.02; done; seq 1001 2000").logs(follow=True)
    first = [next(lines) for _ in range(1000)]
    kill_node_of(cluster, fleet)
    Path("go").touch()
    assert [*first, *lines] == [str(number) for number in range(1, 2001)]


@pytest.mark.parametrize("what", ["result", "files"])
def test_a_download_does_not_notice_the_death_of_its_node(fleet, cluster, tmp_path, what):
    node, content = fleet.nodes[0], random.Random(0).randbytes(3 << 20)
    Path("content").write_bytes(content)
    if what == "result":
        job = cluster.map(Path.read_bytes, [tmp_path / "content"]).wait().job
    else:
        job = cluster.run(["cp", tmp_path / "content", "."], outputs="content").check()

    def cuts(_, passed):
        if passed > len(content) // 2:
            node.kill()
            return True

    def is_killed_in_a_download():
        with fleet.connect(proxy.address) as reader:
            assert content == (reader.attach(job.id)[0] if what == "result" else reader.job(job.id).download("out")[0].read_bytes())
        return node.process.returncode is not None

    # After an election, the client may have left the proxy for another node.
    with Proxy(node.address, cuts) as proxy:
        eventually(is_killed_in_a_download)


def test_a_grid_search_survives_the_death_of_the_leader_and_an_agent(fleet, gate):
    import joblib
    from sklearn.datasets import load_diabetes
    from sklearn.model_selection import GridSearchCV
    from sklearn.tree import DecisionTreeRegressor

    def scores(**options):
        search = GridSearchCV(DecisionTreeRegressor(random_state=0), {"max_depth": [1, 2, 4]}, cv=2, error_score="raise", **options)
        table = search.fit(*load_diabetes(return_X_y=True)).cv_results_
        return [list(table[f"split{fold}_test_score"]) for fold in range(2)]

    def held_score(model, features, targets):
        gate.hold(f"{os.environ['HODEI_WORKER_ID']} {os.environ['HODEI_JOB_ID']}")
        return model.score(features, targets)

    def kill():
        try:
            eventually(lambda: len({call.split()[0] for call in gate.calls()}) == len(fleet.agents))
            fleet.leader().kill()
            fleet.agents[0].kill()
        finally:
            gate.open()

    with ThreadPoolExecutor() as threads, fleet.connect(fleet.leader().address) as cluster:
        hodei.register_joblib(
            cluster, python=sys.executable, spec={"lost_after": "5s", "retry": {"infrastructure": 10, "backoff_max": "1s"}}
        )
        killed = threads.submit(kill)
        with joblib.parallel_config(backend="hodei"):
            assert scores(scoring=held_score, n_jobs=-1) == scores(n_jobs=1)
        killed.result()
    calls = {tuple(call.split()) for call in gate.calls()}
    assert len(calls) > len({job for _, job in calls}), "a task has run on both workers"


def test_a_batch_survives_the_death_of_its_agent(fleet, cluster, gate, monkeypatch):
    monkeypatch.setattr(_packing.Durations, "calls_per_task", lambda _, kind: 100)
    pool = cluster.executor(1, batch=True, warm=False, spec={"lost_after": "5s"})
    pool.submit(lambda: gate.hold("first"))
    futures = [pool.submit(gate.hold, item) for item in "abc"]
    gate.open("first")
    gate.open("a")
    eventually(lambda: "b" in gate.calls())
    busy = next(agent for agent in fleet.agents if any("python" in it.name() for it in psutil.Process(agent.process.pid).children(True)))
    busy.kill()
    eventually(lambda: gate.calls().count("b") == 2)
    gate.open()
    assert [future.result() for future in futures] == list("abc")
    assert gate.calls() == [*"aabbc", "first"]
