"""What a call shares with the client, with the next item and with the processes that it starts."""

import atexit
import io
import os
import random
import signal
import sys
import tarfile
import threading
from pathlib import Path
from types import SimpleNamespace

import joblib
import pytest

import hodei
from hodei.api import _downloads


def test_a_result_leaves_the_class_of_the_client_alone(cluster):
    class Point:
        def version(self):
            return "old"

    results = cluster.map(lambda _: Point(), [0])
    Point.version = lambda self: "new"
    assert (type(results[0]), results[0].version(), Point().version()) == (Point, "new", "new")


def test_tasks_do_not_share_the_global_random_generator(cluster):
    draw = random.random
    assert len(set(cluster.map(lambda _: draw(), range(3), chunksize=1))) == 3


def test_each_item_starts_in_the_working_directory(cluster):
    def leave(_):
        directory = os.getcwd()
        os.chdir("/")
        return directory

    first, second = cluster.map(leave, range(2), chunksize=2)
    assert first == second != "/"


def test_exit_handlers_run(cluster, tmp_path):
    cluster.map(lambda path: atexit.register(path.write_text, "flushed") and None, [tmp_path / "note"]).collect()
    assert (tmp_path / "note").read_text() == "flushed"


def test_a_fork_or_sigterm_of_one_call_leaves_its_chunk_intact(cluster):
    def call(item):
        if item == "forks":
            if not (child := os.fork()):
                sys.exit(3)
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if item == "terminated":
            os.kill(os.getpid(), signal.SIGTERM)
        return item

    forked, terminated, last = cluster.map(call, ["forks", "terminated", "last"], chunksize=3).collect(return_exceptions=True)
    assert (forked, type(terminated), last) == (3, hodei.TaskFailed, "last")


def test_a_new_function_gets_the_files_as_they_are_now(cluster):
    Path("sent").write_text("old")
    results = cluster.map(lambda n: 1 / n, [0], send="sent", name="resent")
    with pytest.raises(ValueError, match="send: "):
        cluster.attach("resent").retry(str)
    Path("sent").write_text("new")
    assert list(results.retry(lambda _: Path("sent").read_text())) == ["new"]


def test_a_name_stays_with_the_map_that_was_started_last(cluster):
    older = cluster.map(lambda n: 1 / n, [0], name="shared")
    cluster.map(abs, [], name="shared")
    assert list(older.retry(str)) == ["0"]
    assert list(cluster.attach("shared")) == []


def test_fields_of_spec_are_kept_or_refused(cluster):
    for refused in ({"spec": {"idempotency_key": "once"}}, {"spec": {"outputs": ["made"]}}, {"requirements": ["-e ."]}):
        with pytest.raises(ValueError, match=f"{next(iter(refused))}: "):
            cluster.map(abs, [1], **refused)
    first, second = (cluster.run("true", spec={"idempotency_key": "once"}) for _ in range(2))
    assert first.id == second.id


def test_two_files_cannot_arrive_under_one_name(cluster):
    for directory in map(Path, ("train", "test")):
        directory.mkdir()
        (directory / "data").touch()
    with pytest.raises(ValueError, match="would both arrive as data"):
        cluster.run("true", send=["train", "test"])


def test_a_retry_can_remove_an_option(cluster):
    results = cluster.map(lambda n: 1 / n, [0], timeout="1h", cpu=1).retry(str, timeout=None, cpu=None)
    spec = results.job.info["spec"]
    assert (list(results), spec["timeout"], spec["resources"]["cpu_cores"]) == (["0"], None, None)


def test_a_cached_function_of_a_script_travels(cluster):
    script = {"__name__": "__main__"}
    exec("import functools\n@functools.cache\ndef load(n): return n if n < 2 else load(n - 1) + load(n - 2)", script)
    assert list(cluster.map(script["load"], [80])) == [23416728348467685]


def test_one_parallel_call_does_not_cancel_another(cluster, gate):
    hodei.register_joblib(cluster, python=sys.executable)
    with joblib.parallel_config(backend="hodei"):
        outer = joblib.Parallel(return_as="generator")(joblib.delayed(gate.hold)(item) for item in "a")
        assert joblib.Parallel()([joblib.delayed(abs)(-1)]) == [1]
        gate.open()
        assert list(outer) == ["a"]


def test_an_executor_outlives_a_callback_that_exits(cluster, gate):
    with cluster.executor() as pool:
        future, called = pool.submit(gate.hold, "a"), threading.Event()
        future.add_done_callback(lambda _: (called.set(), sys.exit()))
        gate.open()
        assert called.wait(120)
        assert pool.submit(abs, -1).result() == 1


def test_a_tar_that_ends_between_two_files_is_not_complete():
    whole = io.BytesIO()
    with tarfile.open(fileobj=whole, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("first"))
        tar.addfile(tarfile.TarInfo("second"))

    def names(size):
        response = SimpleNamespace(blocks=lambda: iter([whole.getvalue()[:size]]))
        with tarfile.open(fileobj=_downloads._Body(response), mode="r|") as tar:
            return [entry.name for entry in tar]

    assert names(4 * tarfile.BLOCKSIZE) == ["first", "second"]
    with pytest.raises(hodei.Unavailable):
        names(tarfile.BLOCKSIZE)
