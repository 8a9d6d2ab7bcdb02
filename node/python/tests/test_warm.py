"""Warm processes and initializers."""

import io
import os
import random
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import BrokenExecutor, ThreadPoolExecutor, as_completed
from pathlib import Path

import joblib
import pytest
from harness import DEADLINE, write

import hodei
from hodei.calls import _arrays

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


def test_an_exception_keeps_the_process(cluster):
    def fail():
        raise KeyError(os.getpid())

    with cluster.executor(warm=True) as pool:
        until_reused(lambda: pool.submit(fail).exception().args)
        job = pool.submit(lambda: {}[os.environ["HODEI_JOB_ID"]]).exception().args[0]
    assert cluster.job(job).status == "FAILED"
    until_reused(lambda: cluster.map(lambda _: fail(), [0], warm=True).failures()[0].exception.args)


def test_an_exception_is_still_retried_by_a_policy(cluster, gate):
    with cluster.executor(warm=True, spec={"retry": {"failure": 1, "backoff_initial": "1ms"}}) as pool:
        assert pool.submit(lambda: 1 / (gate.note("call") - 1)).result() == 1


@pytest.mark.parametrize("path", ["day.ipynb", "notes/day.ipynb", "notes/.ipynb_checkpoints/day-checkpoint.ipynb"])
def test_a_saved_notebook_travels_and_keeps_the_process(cluster, path):
    def save_and_call():
        write({path: (text := os.urandom(8).hex())})
        os.utime(Path(path).parent, (0, random.randrange(1 << 30)))
        result = cluster.map(lambda _: (os.getpid(), Path(path).read_text()), [0], send=".", warm=True)[0]
        assert result[1] == text
        return result

    write({"notes/data": ""})
    until_reused(save_and_call)


@pytest.mark.parametrize("options", [{}, {"initializer": os.getpid}])
def test_each_joblib_loop_starts_new_processes(cluster: hodei.Cluster, options: dict[str, object]) -> None:
    calls = [joblib.delayed(os.getpid)()] * 4
    hodei.register_joblib(cluster, python=sys.executable, **options)

    with joblib.parallel_config(backend="hodei"):
        parallel = joblib.Parallel(n_jobs=2, batch_size=1)
        loops = [set(parallel(calls)), set(parallel(calls))]
        with parallel:
            block = [set(parallel(calls)), set(parallel(calls))]
        loops += [set().union(*block)] if options else block

    processes = set().union(*loops)
    assert len(processes) == sum(map(len, loops)), "no process serves two loops"
    assert len(processes) < len(loops) * len(calls), "processes stay warm within a loop"


def test_the_loops_of_a_parallel_block_share_the_processes_of_its_initializer(cluster: hodei.Cluster) -> None:
    hodei.register_joblib(cluster, python=sys.executable, initializer=os.getpid)
    with joblib.parallel_config(backend="hodei"), joblib.Parallel(n_jobs=2) as parallel:
        until_reused(lambda: parallel([joblib.delayed(os.getpid)()]))


def test_warm_joblib_keeps_its_processes_until_the_initializer_changes(cluster):
    settings = {"rate": 1}

    def load(given):
        sys.settings = given

    def loop(**options):
        with joblib.parallel_config(backend="hodei"):
            return joblib.Parallel(**options)([joblib.delayed(lambda: (os.getpid(), getattr(sys, "settings", None)))()])[0]

    hodei.register_joblib(cluster, python=sys.executable, warm=True)
    until_reused(loop)
    until_reused(lambda: loop(initializer=load, initargs=[settings]))
    settings["rate"] = 2
    assert loop(initializer=load, initargs=[settings])[1] == {"rate": 2}


ARGUMENTS = """
import os
CONFIG, FILLED, assigned = {"rates": [1]}, {"inner": []}, []
class Model:
    size = 0
    def load(self): self.size = 7
    def predict(self): return self.size
def load():
    global assigned
    FILLED["inner"].append(CONFIG["rates"][0])
    assigned = ["loaded"]
def trial(nested, rates, filled, other):
    nested[0]["rates"].append(2)
    return os.getpid(), nested[0], rates is nested[0]["rates"], CONFIG, filled is FILLED and filled, other
"""


def test_an_argument_is_a_copy_unless_the_initializer_assigns_or_fills_it(cluster):
    script = run_script(ARGUMENTS)
    arguments = [script["CONFIG"]], script["CONFIG"]["rates"], script["FILLED"], script["assigned"]
    with cluster.executor(initializer=script["load"]) as pool:
        for result in until_reused(lambda: pool.submit(script["trial"], *arguments).result()):
            assert result[1:] == ({"rates": [1, 2]}, True, {"rates": [1]}, {"inner": [1]}, ["loaded"])
    model = script["Model"]()
    with cluster.executor(initializer=model.load) as pool:
        assert pool.submit(model.predict).result() == 7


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


def test_a_slow_call_holds_up_no_other(cluster, gate):
    with cluster.executor(warm=True, interrupt=False) as pool:
        futures = [pool.submit(lambda n: gate.hold(n) if n == 60 else n, number) for number in range(120)]
        slow = futures.pop(60)
        try:
            assert len({future.result() for future in as_completed(futures, DEADLINE)}) == 119
        finally:
            gate.open()
    assert slow.result() == 60


def test_a_call_leaves_no_stream_or_umask_to_the_next(cluster):
    def disturb():
        found = os.getpid(), sys.stdout is sys.__stdout__, os.fstat(2).st_ino == os.stat(os.devnull).st_ino, os.umask(0o123)
        sys.stdout = io.StringIO()
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        return found

    with cluster.executor(warm=True) as pool:
        first, second = until_reused(lambda: pool.submit(disturb).result())
        assert first == second
        pool.submit(lambda: sys.stdout.close()).result()
        pool.submit(print, "open").result()


def test_a_task_ends_after_its_threads(cluster, tmp_path):
    def save(name, wait):
        threading.Thread(target=lambda: (wait(), (tmp_path / name).touch())).start()

    with cluster.executor(warm=True) as pool:
        for name, wait in {"soon": lambda: time.sleep(0.1), "at exit": lambda: threading.main_thread().join()}.items():
            pool.submit(save, name, wait).result()
            assert (tmp_path / name).exists()


def test_a_thread_pool_finishes_its_work_and_keeps_the_process(cluster, tmp_path):
    def save(path):
        threads = vars(sys).setdefault("threads", ThreadPoolExecutor(1))
        threads.submit(time.sleep, 0.05).add_done_callback(lambda _: (time.sleep(0.05), path.touch()))
        return os.getpid(), path

    def call():
        pid, path = pool.submit(save, tmp_path / os.urandom(8).hex()).result()
        assert path.exists()
        return (pid,)

    with cluster.executor(warm=True) as pool:
        until_reused(call)


SCRIPT = """
import functools, os
SCALE, TABLE, model = 1, {}, None
class Settings:
    offset, loaded = 0, False
def scaled(x): return x * SCALE + Settings.offset
@functools.cache
def token(): return os.urandom(8)
def load():
    global model
    model, TABLE["token"], Settings.loaded = scaled(7), token(), True
def predict(x): return scaled(1 // x), model, Settings.loaded, TABLE["token"] == token()
"""


def run_script(source):
    script = {"__name__": "__main__"}
    exec(source, script)
    return script


def test_a_change_to_what_the_initializer_reaches_runs_it_again(cluster):
    script = run_script(SCRIPT)
    predict = script["predict"]
    results = cluster.map(predict, [0], initializer=script["load"])
    with cluster.executor(initializer=script["load"]) as pool:
        futures = [pool.submit(predict, 1)]
        for change in ("SCALE, Settings.offset = 100, 5", "def scaled(x): return -x"):
            exec(change, script)
            futures.append(pool.submit(predict, 1))
    assert [future.result() for future in futures] == [(1, 7, True, True), (105, 705, True, True), (-1, -7, True, True)]
    with pytest.raises(ValueError, match="initializer: "):
        cluster.attach(results.job.id).retry(predict)
    assert results.retry().failures() and results.retry(initializer=script["load"]).failures()
    assert list(results.retry(lambda _: predict(1))) == [(-1, -7, True, True)]


ALIASES = """
import os, threading
TABLE, count, lock, own = {"inner": {}}, 0, threading.Lock(), 0
INNER = TABLE["inner"]
class Given:
    def size(self): return 1
def pair():
    value = None
    def put(new):
        nonlocal value
        value = new
    return put, lambda: value
put, get = pair()
def load(argument):
    global count, lock, given
    count, lock, given, TABLE["inner"]["key"] = 0, threading.Lock(), argument, 5
    put(6)
def call(_):
    global count
    with lock:
        count += 1
    return os.getpid(), count, own, INNER["key"], get(), given.size()
"""


def test_calls_share_the_objects_of_the_initializer_and_bring_the_rest(cluster):
    script = run_script(ALIASES)

    def call():
        script["own"] += 1
        result = pool.submit(script["call"], script["Given"]()).result()
        assert result[2] == script["own"]
        return result

    with cluster.executor(initializer=script["load"], initargs=[script["Given"]()]) as pool:
        first, second = until_reused(call)
        assert (first[1], second[1], second[3:]) == (1, 2, (5, 6, 1))
        exec("Given.size = lambda self: 2", script)
        assert call()[-1] == 2


@pytest.mark.parametrize("options", [{"warm": True}, {"initializer": int}])
def test_a_class_keeps_nothing_from_an_earlier_task(cluster, options):
    kind = type("Kind", (), {})

    def mark():
        found, kind.mark = hasattr(kind, "mark"), True
        return os.getpid(), found

    with cluster.executor(**options) as pool:
        assert not until_reused(lambda: pool.submit(mark).result())[1][1]


def test_an_initializer_that_changes_the_inputs_runs_for_each_task(cluster):
    path = "data/sent"
    Path("data").mkdir()
    Path(path).write_text("old")
    options = {"initializer": Path(path).write_text, "initargs": ["new"], "send": ".", "max_parallel": 1}
    results = cluster.map(lambda _: (os.getpid(), Path(path).read_text()), range(3), **options)
    assert [text for _, text in set(results)] == ["new"] * 3


@pytest.mark.parametrize("options", [{}, {"initializer": int}, {"strict": True}])
def test_the_files_of_an_import_last_and_those_of_its_call_do_not(cluster: hodei.Cluster, options: dict[str, object]) -> None:
    def call() -> tuple[int, bool]:
        os.mkdir("before")
        import scratch

        os.mkdir("after")
        return os.getpid(), os.path.isdir(scratch.DIRECTORY)

    write({"scratch.py": "import tempfile\nDIRECTORY = tempfile.mkdtemp(dir='.')"})
    with cluster.executor(warm=True, send=".", **options) as pool:
        assert until_reused(lambda: pool.submit(call).result())[1][1]


def test_new_files_in_a_sent_directory_last_unless_a_call_made_them(cluster):
    def call():
        import kernels  # noqa: F401

        found = set(os.listdir("kernels")) - {"__init__.py", "__pycache__"}
        Path("kernels/of-call").touch()
        return os.getpid(), found, set(os.listdir()) - {".hodei-tasks"}

    write({"kernels/__init__.py": "open('kernels/of-import', 'w').close()"})
    with cluster.executor(send=".", initializer=lambda: Path("kernels/of-initializer").touch()) as pool:
        first, second = until_reused(lambda: pool.submit(call).result())
    assert first == second
    assert second[1] == {"of-import", "of-initializer"}


def test_a_database_of_the_initializer_keeps_its_log(cluster):
    def connect():
        sys.database = sqlite3.connect("data.db", isolation_level=None)
        sys.database.execute("pragma journal_mode=wal")

    def add():
        sys.database.executescript("create table if not exists rows(x); insert into rows values (1)")
        return os.getpid(), sqlite3.connect("data.db").execute("select count(*) from rows").fetchone()[0]

    with cluster.executor(initializer=connect) as pool:
        assert until_reused(lambda: pool.submit(add).result())[1][1] == 2


def test_subprocesses_files_directory_and_seed_of_the_initializer_last(cluster):
    def prepare():
        subprocess.run("sleep 600 &", shell=True, check=True)
        sys.helper = subprocess.Popen(["sleep", "600"], env={})
        os.mkdir("made")
        os.chdir("made")
        Path("file").touch()
        random.seed(1)

    with cluster.executor(initializer=prepare) as pool:
        first, second = until_reused(lambda: pool.submit(lambda: (os.getpid(), os.listdir(), random.random())).result())
    expected = random.Random(1)
    assert [first[1:], second[1:]] == [(["file"], expected.random()) for _ in range(2)]


def test_an_initializer_that_only_draws_keeps_no_seed_of_a_call(cluster):
    with cluster.executor(initializer=random.random) as pool:
        _, second = until_reused(lambda: pool.submit(lambda: (os.getpid(), random.random(), random.seed(0))).result())
    assert second[1] != random.Random(0).random()


def test_the_initializer_counts_as_set_up(cluster, gate):
    with cluster.executor(initializer=gate.hold, initargs=["a"], timeout="1h", setup_timeout=0.2) as pool:
        assert "setup_timeout=" in str(pool.submit(abs, 1).exception(DEADLINE))
    assert cluster.map(abs, [1], initializer=int).job.info["spec"]["setup_timeout"]


def test_a_node_that_does_not_know_the_option_runs_calls_cold(cluster, monkeypatch):
    """The node refuses a field that it does not know, as that of release 0.4.0 refuses `warm`."""
    monkeypatch.setattr(_arrays, "OPTIONAL_FIELDS", ("newer",))
    monkeypatch.setattr("hodei.calls._runtime.Runtime.job_file", lambda _, spec: {**spec, "newer": "key"})
    assert list(cluster.map(abs, [-1])) == [1]
