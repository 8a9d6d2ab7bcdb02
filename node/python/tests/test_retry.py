"""`failures`, `retry` and `attach`, and whose results are read."""

import os
import random
import threading
from pathlib import Path

import pytest
from harness import eventually

import hodei


def test_retry_runs_only_the_failed_items(cluster, gate):
    def succeed_at(item, call):
        if gate.note(item) < call:
            raise KeyError(item)
        return item

    results = cluster.map(succeed_at, "abcd", [1, 3, 2, 1], chunksize=2, name="twice")
    assert [failure.item for failure in results.failures()] == [("b", 3), ("c", 2)]
    assert [failure.item for failure in results.retry().failures()] == [("b", 3)]
    assert list(results.retry()) == list(cluster.attach("twice")) == list("abcd")
    assert results.job.id == results.retry().job.id
    assert gate.calls() == list("abbbccd")


def test_retry_changes_the_function_and_options_and_keeps_the_rest(cluster):
    Path("sent").write_text("file")
    results = cluster.map(lambda n: 1 / n, [1, 0], env={"KEPT": "kept", "CHANGED": "old"}, send="sent")
    results.retry(lambda n: (os.environ["KEPT"], os.environ["CHANGED"], Path("sent").read_text()), env={"CHANGED": "new"}, memory="64MiB")
    assert list(results) == [1, ("kept", "new", "file")]
    assert results.job.info["spec"]["resources"]["memory_mb"] == 64


def test_retry_after_cancel_runs_the_unfinished_chunks(cluster, gate):
    gate.open("a")
    results = cluster.map(gate.hold, "abc", max_parallel=1)
    assert results[0] == "a"
    eventually(lambda: "b" in gate.calls())
    results.cancel()
    assert [(failure.item, type(failure.exception)) for failure in results.failures()] == [("b", hodei.TaskFailed), ("c", hodei.TaskFailed)]
    gate.open()
    assert list(results.retry()) == list("abc")
    assert gate.calls() == list("abbc")


def test_retry_follows_the_retry_of_another_client(cluster):
    first = cluster.map(lambda n: 1 / n, [0], name="contested")
    second = cluster.attach("contested")
    first.retry(str)
    assert list(second.retry(abs)) == ["0"]
    assert second.job.id == first.job.id


def test_attach_takes_the_newest_map_or_an_id(cluster):
    old, _ = cluster.map(abs, [-1], name="reused"), cluster.map(abs, [-2], name="reused")
    cluster.run("true", name="reused")
    assert (list(cluster.attach("reused")), list(cluster.attach(old.job.id))) == ([2], [1])


@pytest.fixture
def other(fleet, tmp_path):
    """The cluster as a second administrator sees it. Under the rights `owners`, a retry belongs to its caller."""
    fleet.cli("enroll", fleet.nodes[0].address, "--token", fleet.token("admin"), "--identity", tmp_path / "other")
    fleet.cli("cluster", "set", "--rights=owners")
    with fleet.connect(identity=tmp_path / "other") as cluster:
        yield cluster
    fleet.cli("cluster", "set", "--rights=private")


def test_the_results_of_another_user_need_trust(cluster, other):
    theirs = other.map(abs, [-1], name="theirs")
    with pytest.raises(hodei.NotFound, match="trust=True"):
        cluster.attach("theirs")
    with pytest.raises(hodei.Untrusted):
        cluster.attach(theirs.job.id)
    assert list(cluster.attach("theirs", trust=True)) == [1]


def test_a_newer_map_of_another_user_does_not_hide_mine(cluster, other):
    cluster.map(abs, [-1], name="shared")
    other.map(abs, [-2], name="shared")
    assert list(cluster.attach("shared")) == list(cluster.attach("shared", trust=True)) == [1]


@pytest.mark.parametrize("way", ["retry", "job retry"])
def test_results_that_a_retry_took_over_need_trust(fleet, cluster, other, gate, way):
    theirs = other.map(lambda n: 1 / (n + gate.note(n) - 1), [1, 0], name=f"taken by {way}").wait()
    if way == "retry":
        cluster.attach(theirs.job.id, trust=True).retry()
    else:
        fleet.cli("job", "retry", theirs.job.id.removeprefix("job_"))
    with pytest.raises(hodei.Untrusted):
        cluster.attach(f"taken by {way}")
    assert list(cluster.attach(f"taken by {way}", trust=True)) == [1, 1]


def test_a_model_of_failures_and_retries(fleet, cluster, gate, seed):
    """Each item has a script of what its calls do. The model counts the calls, and so knows every outcome."""
    rng, name, steps = random.Random(seed), f"model {seed}", 6
    errors = {"raise": KeyError, "crash": hodei.TaskFailed, "lock": hodei.RemoteError}
    items = [(index, rng.choices(["return", *errors], k=steps + 1)) for index in range(rng.randint(1, 12))]
    calls = [0] * len(items)

    def call(item):
        index, script = item
        count = gate.note(index)
        if script[count - 1] == "raise":
            raise KeyError(index)
        if script[count - 1] == "crash":
            os._exit(1)
        return threading.Lock() if script[count - 1] == "lock" else (index, count)

    def run(indexes, size):
        for index in indexes:
            calls[index] += 1
        return [indexes[first : first + size] for first in range(0, len(indexes), size)]

    size = rng.randint(1, 6)
    results, chunks = cluster.map(call, items, chunksize=size, name=name, warm=seed % 2 == 1), run(range(len(items)), size)
    for step in [*rng.choices(["retry", "retry", "job retry", "attach"], k=steps), "end"]:
        expected = [errors.get(script[calls[index] - 1], (index, calls[index])) for index, script in items]
        failed = [index for index, outcome in enumerate(expected) if isinstance(outcome, type)]
        assert [type(value) if isinstance(value, Exception) else value for value in results.collect(return_exceptions=True)] == expected
        assert [(each.index, each.item, type(each.exception)) for each in results.failures()] == [
            (at, items[at], expected[at]) for at in failed
        ]
        assert gate.calls() == sorted(str(index) for index, count in enumerate(calls) for _ in range(count))
        if step == "retry":
            size = rng.randint(1, 6)
            results, chunks = results.retry(chunksize=size, **rng.choice([{}, {"warm": True}, {"warm": False}])), run(failed, size)
        elif step == "job retry" and failed:
            fleet.cli("job", "retry", results.job.id.removeprefix("job_"))
            run([index for chunk in chunks if set(chunk) & set(failed) for index in chunk], 1)
            results = cluster.attach(name)
        elif step == "attach":
            results = cluster.attach(rng.choice([name, results.job.id]))
