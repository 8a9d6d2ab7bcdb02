"""The files that last as long as a warm process: a call finds those of the imports, and nothing that another call wrote."""

import importlib
import os
import runpy
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from harness import write

import hodei

TASKS = 3
MAX_TASKS = 50
# The test's own module for the worker. Its function `call` returns what it finds, and then runs a statement.
MODULE = """
import os, pathlib, shutil, sqlite3, subprocess, tempfile, threading
from pathlib import Path
{at_import}
def load(): pass
def call(statement):
    found = {{}}
    for path in Path().rglob("*"):
        if not (str(path).startswith(".hodei-") or "__pycache__" in path.parts or path.suffix == ".py"):
            found[str(path)] = "link" if path.is_symlink() else "directory" if path.is_dir() else path.read_text()
    exec(statement)
    return found
"""


class Imported:
    """Arrives on the worker as this attribute of the module `subject`, which the client never imports."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(self) -> None:
        raise AssertionError("only workers call it")

    def __reduce__(self) -> tuple[Any, ...]:
        return eval, (f"__import__('subject').{self._name}",)


def run_tasks(cluster: hodei.Cluster, call: Callable[[], Any], *, is_reused: bool = True, **options: Any) -> list[Any]:
    """The values of consecutive tasks. With `is_reused`, one process must run `TASKS` of them; without it, no process may run two."""

    def with_pid() -> tuple[int, Any]:
        return os.getpid(), call()

    pids, values = [], []
    # With a variable of its own, the executor gets no process that another test has left.
    with cluster.executor(warm=True, send=".", env={"RUN": os.urandom(8).hex()}, **options) as pool:
        while max(map(pids.count, pids), default=0) < TASKS and len(pids) < (MAX_TASKS if is_reused else TASKS):
            pid, value = pool.submit(with_pid).result()
            pids.append(pid)
            values.append(value)

    assert max(map(pids.count, pids)) == (TASKS if is_reused else 1)
    return values


def assert_each_finds(
    cluster: hodei.Cluster, expected: dict[str, str], at_import: str, in_call: str, is_lazy: bool = False, **options: Any
) -> None:
    """`at_import` and `in_call` are statements. The call itself imports the module if `is_lazy`."""

    def import_and_call() -> Any:
        return importlib.import_module("subject").call(in_call)

    write({"subject.py": MODULE.format(at_import=at_import), "sent/input": "sent"})
    values = run_tasks(cluster, import_and_call if is_lazy else partial(Imported("call"), in_call), **options)
    assert values == [{"sent": "directory", "sent/input": "sent", **expected}] * len(values)


both_imports = pytest.mark.parametrize("is_lazy", [False, True], ids=["at load", "in the call"])


@both_imports
@pytest.mark.parametrize("top", ["made", "sent/made"])
def test_a_call_leaves_nothing_in_or_beside_the_directories_of_an_import(cluster: hodei.Cluster, top: str, is_lazy: bool) -> None:
    at_import = f"os.makedirs('{top}/inner'); Path('{top}/inner/table').write_text('import'); os.symlink('{top}/inner', 'link')"
    in_call = f"""
for path in ('{top}/last', '{top}/inner/table-journal', '{top}-shm', 'link/through', 'sent/beside'):
    Path(path).write_text('call')
os.system('mkdir -p {top}/inner/deep/er {top}/__pycache__ && echo call > {top}/inner/deep/file')
os.symlink(os.path.abspath('sent'), '{top}/to-inputs')
os.rename(tempfile.mkdtemp(dir='.'), '{top}/moved')
assert os.listdir('{top}/__pycache__') == []
Path('{top}/__pycache__/cached').touch()
"""
    expected = {top: "directory", f"{top}/inner": "directory", f"{top}/inner/table": "import", "link": "link"}
    assert_each_finds(cluster, expected, at_import, in_call, is_lazy)


@pytest.mark.parametrize("options", [{"initializer": Imported("load")}, {"initializer": int}, {"strict": True}, {"batch": True}])
def test_no_option_shares_the_directory_of_an_import(cluster: hodei.Cluster, options: dict[str, Any]) -> None:
    assert_each_finds(cluster, {"made": "directory"}, "os.mkdir('made')", "Path('made/last').touch()", **options)


@both_imports
def test_an_import_keeps_what_it_has_renamed(cluster: hodei.Cluster, is_lazy: bool) -> None:
    at_import = """
Path(partial := tempfile.mkdtemp(dir='.'), 'table').write_text('import')
os.rename(partial, 'made')
os.link('made/table', 'linked')
"""
    expected = {"made": "directory", "made/table": "import", "linked": "import"}
    assert_each_finds(cluster, expected, at_import, "Path('made/last').touch()", is_lazy)


@both_imports
def test_what_a_call_appends_to_the_log_of_an_import_is_removed(cluster: hodei.Cluster, is_lazy: bool) -> None:
    at_import = """
logs = [open('appended', 'a', buffering=1), open('sent/written', 'w', buffering=1)]
for log in logs: print('import', file=log)
Path('closed').write_text('import')
"""
    in_call = """
for log in logs: print('call', file=log)
os.system('echo call >> closed')
assert Path('sent/written').read_text() == 'import\\ncall\\n'
"""
    assert_each_finds(cluster, {"appended": "import\n", "sent/written": "import\n", "closed": "import"}, at_import, in_call, is_lazy)


@pytest.mark.parametrize(
    "in_call",
    [
        "Path('made/count').write_text('1')",
        "Path('made/count').write_text('longer')",
        "Path('new').write_text('1'); os.replace('new', 'made/count')",
        "os.remove('made/count')",
        "os.rename('made', 'other'); os.symlink('other', 'made')",
    ],
)
def test_any_other_change_to_the_files_of_an_import_ends_the_process(cluster: hodei.Cluster, in_call: str) -> None:
    at_import = "os.mkdir('made'); Path('made/count').write_text('0')"
    assert_each_finds(cluster, {"made": "directory", "made/count": "0"}, at_import, in_call, is_lazy=True, is_reused=False)


def test_the_log_says_why_the_process_ends(cluster: hodei.Cluster) -> None:
    write({"subject.py": MODULE.format(at_import="Path('count').write_text('0')")})
    results = cluster.map(Imported("call"), ["os.remove('count')"], warm=True, send=".").wait()
    assert "hodei: a call has changed 'count', which an import created" in "".join(results.job.logs())


@both_imports
@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_the_database_of_an_import_has_no_rows_of_another_call(cluster: hodei.Cluster, journal: str, is_lazy: bool) -> None:
    source = f"""
import sqlite3
database = sqlite3.connect('data.db', isolation_level=None)
database.executescript('pragma journal_mode={journal}; create table rows(x); insert into rows values (0)')
def call(statement):
    database.execute(statement)
    return database.execute('select count(*) from rows').fetchone()[0]
"""
    write({"subject.py": source})
    call = (lambda statement: importlib.import_module("subject").call(statement)) if is_lazy else Imported("call")

    assert set(run_tasks(cluster, partial(call, "select 1"))) == {1}
    assert set(run_tasks(cluster, partial(call, "insert into rows values (1)"), is_reused=False)) == {2}


@pytest.mark.parametrize("writer", ["thread", "subprocess"])
def test_what_a_call_writes_during_an_import_is_not_the_imports(cluster: hodei.Cluster, writer: str) -> None:
    def call() -> bool:
        found = os.path.exists("beside")
        if writer == "thread":
            begin = threading.Event()
            thread = threading.Thread(target=lambda: (begin.wait(), Path("beside").touch()))
            thread.start()
            sys.write_now = lambda: (begin.set(), thread.join())
        else:
            sys.write_now = partial(subprocess.Popen("read line; touch beside", shell=True, stdin=subprocess.PIPE).communicate, b"\n")

        importlib.import_module("subject")
        sys.write_now()
        return found or not os.path.isdir("made")

    write({"subject.py": "import os, sys\nos.mkdir('made')\nsys.write_now()\nsys.write_now = int"})
    assert not any(run_tasks(cluster, call))


def test_an_import_does_not_take_over_the_files_of_its_call(cluster: hodei.Cluster) -> None:
    def call() -> set[str]:
        found = set(os.listdir()) & {"log", "result", "result.old", "work"}
        os.mkdir("work")
        for name in ("log", "result"):
            Path(name).write_text("call")
        importlib.import_module("subject")
        return found

    write({"subject.py": "import os\nopen('log', 'a').close()\nos.rename('result', 'result.old')\nopen('work/cache', 'w').close()"})
    assert not any(run_tasks(cluster, call))


def test_code_that_each_call_runs_again_is_no_import(cluster: hodei.Cluster) -> None:
    def call() -> list[Path]:
        found = list(Path().glob("result-*"))
        module = importlib.import_module("subject")

        os.environ["WRITE"] = "1"
        importlib.reload(module)
        runpy.run_path("subject.py")
        module.__spec__.loader.exec_module(module)
        return found

    write({"subject.py": "import os, tempfile\nif 'WRITE' in os.environ: tempfile.mkdtemp(prefix='result-', dir='.')"})
    assert not any(run_tasks(cluster, call))


@pytest.mark.parametrize(("is_lazy", "is_reused"), [(False, True), (True, False)])
@pytest.mark.parametrize(
    "at_import",
    [
        "os.system('mkdir sent/made && printf import > sent/made/table')",
        "os.mkdir('sent/made'); (it := threading.Thread(target=Path('sent/made/table').write_text, args=['import'])).start(); it.join()",
    ],
    ids=["program", "thread"],
)
def test_each_call_finds_what_others_create_for_an_import(cluster: hodei.Cluster, at_import: str, is_lazy: bool, is_reused: bool) -> None:
    expected = {"sent/made": "directory", "sent/made/table": "import"}
    assert_each_finds(cluster, expected, at_import, "Path('sent/made/last').touch()", is_lazy, is_reused=is_reused)


def test_an_import_whose_program_creates_nothing_keeps_the_process(cluster: hodei.Cluster) -> None:
    assert_each_finds(cluster, {}, "os.system('true')", "os.system('touch last')", is_lazy=True)


def test_a_traced_import_ends_the_process_and_keeps_the_tracer(cluster: hodei.Cluster) -> None:
    def call() -> tuple[bool, list[str]]:
        sys.settrace(tracer := lambda *_: None)
        importlib.import_module("subject")
        found = sys.gettrace() is tracer, os.listdir("made")
        Path("made/last").touch()
        return found

    write({"subject.py": "import os\nos.mkdir('made')"})
    assert run_tasks(cluster, call, is_reused=False) == [(True, [])] * TASKS


def test_the_files_of_loading_a_function_last_and_those_of_its_arguments_do_not(cluster: hodei.Cluster) -> None:
    class Statement(str):
        def __reduce__(self) -> tuple[Any, ...]:
            return exec, (str(self), {})

    once = Statement("import os, sys\nif not hasattr(sys, 'is_loaded'): sys.is_loaded = os.mkdir('of-function')")
    items = [Statement(f"open('of-item-{number}', 'w').close()") for number in range(6)]

    def call(_: None) -> tuple[int, list[str]]:
        return once or os.getpid(), sorted(map(str, Path().glob("of-*")))

    values = list(cluster.map(call, items, chunksize=1, max_parallel=1, warm=True))
    assert [names for _, names in values] == [["of-function", f"of-item-{number}"] for number in range(6)]
    assert len({pid for pid, _ in values}) < 6


def test_an_import_lists_no_sent_directory(cluster: hodei.Cluster) -> None:
    def call() -> list[object]:
        listed: list[object] = []
        sys.addaudithook(lambda event, arguments: event in ("os.scandir", "os.listdir") and listed.append(arguments[0]))
        os.mkdir("sent/changed")
        importlib.import_module("subject")
        with suppress(ImportError):
            importlib.import_module("absent")
        return [path for path in listed if "sent" in Path(str(path)).parts]

    write({"subject.py": "import os\nos.mkdir('made')", "sent/input": ""})
    assert not any(run_tasks(cluster, call))


def test_calls_share_the_files_of_the_initializer_unless_they_are_in_a_sent_directory(cluster: hodei.Cluster) -> None:
    def prepare() -> None:
        importlib.import_module("subject")
        for path in ("own", "of-import/own", "sent/own"):
            os.mkdir(path)
        with sqlite3.connect("data.db") as database:
            database.execute("create table rows(x)")

    def call() -> list[int]:
        directories = ["own", "of-import/own", "of-import", "sent/own"]
        for directory in directories:
            Path(directory, "call-" + os.urandom(8).hex()).touch()
        with sqlite3.connect("data.db") as database:
            database.execute("insert into rows values (1)")
        rows = database.execute("select count(*) from rows").fetchone()[0]
        return [rows, *(len(list(Path(directory).glob("call-*"))) for directory in directories)]

    write({"subject.py": "import os, sqlite3\nos.mkdir('of-import')\nsqlite3.connect('data.db')", "sent/input": ""})
    assert run_tasks(cluster, call, initializer=prepare)[-1] == [TASKS, TASKS, TASKS, 1, 1]
