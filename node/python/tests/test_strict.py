"""With `strict=True`, a call that may differ between client and worker is refused."""

import ctypes
import glob
import importlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from harness import write, write_checkout

import hodei
from hodei.strict import _watch


@pytest.fixture
def settings(monkeypatch, tmp_path):
    write({"settings.py": "import functools, os\nRATE = 1\nPID = os.getpid()\n@functools.cache\ndef cached(): return {'rate': 1}"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("settings")
    del sys.modules["settings"]


def test_each_ignored_file_needs_a_decision_before_a_job_is_submitted(cluster):
    write_checkout({".env": "", "data/deep/a.csv": "", "__pycache__/a.pyc": "", ".venv/pyvenv.cfg": "", ".gitignore": "*"})
    for start in (cluster.executor, lambda **options: cluster.map(abs, [1], **options)):
        with pytest.raises(hodei.WorkerError, match=r"Git ignores: \.env, data\. "):
            start(send=".", strict=True)
    write({".hodeiignore": ".env\n!data\n!data/**"})
    assert cluster.map(os.path.exists, ["data/deep/a.csv"], send=".", strict=True)[0]


def test_looking_for_what_is_excluded_or_outside_is_refused(cluster, monkeypatch):
    write({**dict.fromkeys([".env", "data/a", "in/a.csv", "in/b.txt", "out/old"], ""), ".hodeiignore": ".env\ndata\n*.csv\nout"})
    monkeypatch.setenv("SCALE", "2")
    calls = [
        (".env", lambda: os.path.isfile(".env")),
        ("data", lambda: glob.glob("data/*")),
        ("in/a.csv", lambda: glob.glob("*/*.csv")),
        ("in/a.csv", lambda: os.listdir("in")),
        ("data", lambda: subprocess.call("test -e data/a", shell=True)),
        ("../up", lambda: subprocess.call("test -e ../up", shell=True)),
        ("SCALE", lambda: os.getenv("SCALE")),
        ("SCALE", lambda: "SCALE" in os.environ),
        ("", lambda: (os.getenv("NOBODY_HAS_IT"), glob.glob("in/*.txt"), os.path.exists("out") or os.mkdir("out"), os.environ)),
    ]
    found = cluster.map(lambda call: call(), [call for _, call in calls], chunksize=len(calls), send=".", strict=True)
    named = [str(it).partition("add ['")[2].partition("'] to")[0] for it in found.collect(return_exceptions=True)]
    assert named == [name for name, _ in calls] and [it.index for it in found.failures()] == list(range(len(calls) - 1))
    assert cluster.map(lambda name: os.getenv(name), ["SCALE"], send=".", strict=True, env={"SCALE": "2"})[0] == "2"


def test_a_link_that_leads_nowhere_and_a_new_variable_are_refused(cluster, monkeypatch, tmp_path):
    write({"up/a": "", "project/a": ""})
    monkeypatch.chdir("project")
    for link, to in (("data", "../up"), ("shared", tmp_path / "up"), ("own", "a"), ("broken", "none")):
        os.symlink(to, link)
    monkeypatch.setenv("OLD", "1")
    with cluster.executor(send=".", strict=True) as pool:
        monkeypatch.delenv("OLD")
        monkeypatch.setenv("SCALE", "2")
        error = str(pool.submit(lambda: os.getenv("SCALE")).exception())
    assert "the links data lead" in error and "your process has: SCALE. " in error


@pytest.mark.parametrize("send", [None, "src", ".."])
def test_the_working_directory_must_be_sent(cluster, send, monkeypatch):
    write({"project/src/a.py": ""})
    monkeypatch.chdir("project")
    with pytest.raises(hodei.WorkerError, match="relative paths would mean other files"):
        cluster.map(abs, [1], send=send, strict=True)


@pytest.mark.parametrize("is_watched", [True, False])
def test_an_executor_refuses_calls_while_files_differ(cluster, caplog, monkeypatch, is_watched):
    monkeypatch.setattr(_watch, "MAX_DIRECTORIES", _watch.MAX_DIRECTORIES * is_watched)
    monkeypatch.setattr("hodei.strict._environment.BACKOFF_FACTOR", 0)
    write({"a.csv": "1", ".hodeiignore": "out"})
    with cluster.executor(send=".", strict=True) as pool:
        write({"out/1": ""})
        assert pool.submit(abs, -1).result() == 1
        write({"a.csv": "2", "b.csv": ""})
        assert all("send=: a.csv, b.csv. " in str(pool.submit(abs, -1).exception()) for _ in range(2))
        write({"a.csv": "1"})
        os.remove("b.csv")
        assert pool.submit(abs, -1).result() == 1 and not caplog.messages


@pytest.mark.parametrize("warm", [False, True])
def test_another_value_is_refused_for_each_item_until_it_is_declared(cluster, settings, caplog, warm):
    settings.RATE = 5
    results = cluster.map(lambda n: n * settings.RATE, [1, 2, 3], chunksize=2, send=".", strict=True, warm=warm)
    assert ["add ['settings.RATE', 'settings.PID'] to may_differ=" in str(it.exception) for it in results.failures()] == [True] * 3
    assert ["add ['settings.RATE'] to" in str(it.exception) for it in results.retry(may_differ="*.PID").failures()] == [True] * 3
    assert len(results.retry(lambda n: n * settings.RATE).failures()) == 3
    results.retry(lambda n: n * settings.RATE, initializer=lambda: setattr(settings, "RATE", 5))
    assert list(results) == [5, 10, 15] and not caplog.messages


NESTED = """import abc, contextvars, dataclasses, enum, functools, logging, pathlib, re, threading, numpy
class Mode(enum.Enum): A, B = 1, 2
@dataclasses.dataclass
class Part: rate: float = 1
class Config(abc.ABC):
    shared = Part()
    def __init__(self): self.part, self.lock, self.me, self.mode, self.act = Part(), threading.Lock(), self, Mode.A, lambda: 1
    @property
    def rate(self): return self.part.rate
    def run(self): pass
def counter(count=0):
    def add(): nonlocal count; count += 1
    return add
@functools.cache
def options(): return {"rate": 1}
@functools.cache
def unused(): return {"rate": 1}
@functools.singledispatch
def show(value): pass
class Plugin:
    def all(self): return Plugin.__subclasses__()
add, USER = counter(), contextvars.ContextVar("user")
CONFIG, OTHER, NAMES, GRID = Config(), Config(), set("abcdefgh"), numpy.zeros(99_999)
SAME = pathlib.Path(__file__).parent / "data", logging.getLogger(__name__), re.compile("a"), functools.cache(abs), re, set("abc"), "\\ud800"
"""


def test_whole_values_are_compared_for_each_call(cluster, monkeypatch, tmp_path):
    write({"nested.py": NESTED})
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "nested", nested := importlib.import_module("nested"))
    with cluster.executor(send=".", strict=True, warm=True, python=sys.executable, env={"PYTHONHASHSEED": "7"}) as pool:
        nested.show(nested.options())
        assert pool.submit(lambda: nested.CONFIG.rate).result() == 1
        nested.options()["rate"] = nested.unused()["rate"] = 2
        _ = nested.add(), nested.USER.set(1), nested.show.register(int, abs), type("Own", (nested.Plugin,), {})
        nested.CONFIG.part.rate = nested.Config.shared.rate = nested.GRID[77] = 2
        nested.OTHER.mode, nested.Config.run = nested.Mode.B, lambda _: 2
        nested.NAMES ^= {"a", "z"}
        error = str(pool.submit(lambda: nested.options()).exception())
    changed = "CONFIG Config.shared Config.run GRID OTHER NAMES options() add USER show Plugin.__subclasses__"
    assert set(re.findall(r"'nested\.(.*?)'", error)) == set(changed.split())


def test_a_function_that_a_reload_has_left_behind_is_refused(cluster, settings, monkeypatch):
    write({"first.py": "def rate(): return 1", "second.py": "from first import rate"})
    importlib.invalidate_caches()
    for name in ("first", "second"):
        monkeypatch.setitem(sys.modules, name, importlib.import_module(name))
    write({"first.py": "def rate(): return 222"})
    importlib.reload(sys.modules["first"])
    with pytest.raises(hodei.WorkerError, match=r"add \['second.rate'\]"):
        cluster.map(lambda name: importlib.import_module(name).rate(), ["second"], send=".", strict=True)[0]


def test_a_path_outside_is_refused_unless_it_is_declared(cluster):
    results = cluster.map(lambda path: os.path.exists(path), ["../data", "none"], chunksize=2, send=".", strict=True)
    assert [(it.index, "not found ../data," in str(it.exception)) for it in results.failures()] == [(0, True)]
    assert list(results.retry(may_differ=["../data"])) == [False, False]


def test_an_equal_cached_value_passes_an_executor(cluster, settings):
    settings.cached()
    with cluster.executor(send=".", strict=True, may_differ="*.PID") as pool:
        assert pool.submit(lambda: settings.cached()).result() == {"rate": 1}


def test_an_optional_module_may_be_absent(cluster, settings, caplog):
    def has_it(name):
        try:
            return bool(importlib.import_module(name))
        except ImportError:
            return False

    write({".hodeiignore": "settings.py"})
    for options in ({"send": "."}, {"may_differ": "settings"}, {"send": ".", "strict": True, "may_differ": "settings*"}):
        assert cluster.map(has_it, ["settings"], **options)[0] is False
    assert "gone on without" not in caplog.text
    with pytest.raises(hodei.WorkerError, match="name it in may_differ="):
        cluster.map(has_it, ["settings"], send=".", strict=True)[0]


@pytest.mark.parametrize("send", [".", "app.py"])
def test_local_settings_that_are_not_sent_only_warn(cluster, settings, monkeypatch, caplog, send):
    app = "try: from settings import *\nexcept ImportError: pass\ndef invert(n): return 1 / n"
    write_checkout({"app.py": app, ".gitignore": "settings.py"})
    monkeypatch.setitem(sys.modules, "app", importlib.import_module("app"))
    results = cluster.map(sys.modules["app"].invert, [2, 0], chunksize=2, send=send)
    assert results[0] == 0.5 and type(results.failures()[0].exception) is ZeroDivisionError
    assert "gone on without your modules settings, " in caplog.text


def test_many_declared_paths_hide_no_other(cluster):
    paths = [*(f"../a{number}" for number in range(30)), "../z"]
    with pytest.raises(hodei.WorkerError, match=r"add \['../z'\]"):
        cluster.map(lambda paths: [os.path.exists(it) for it in paths], [paths], send=".", strict=True, may_differ="../a*")[0]


def test_objects_of_packages_count_only_by_their_type(cluster, monkeypatch, tmp_path):
    write({"drawing.py": "from numpy.random import default_rng, rand\nSOURCES = [default_rng(), rand]"})
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "drawing", drawing := importlib.import_module("drawing"))
    assert cluster.map(lambda _: len(drawing.SOURCES), [0], send=".", strict=True, python=sys.executable)[0] == 2


def test_a_library_that_was_rebuilt_after_the_client_loaded_it(cluster):
    shutil.copy(psutil._psutil_linux.__file__, "new")
    ctypes.CDLL(shutil.copy("new", "./fast.so"))
    os.replace("new", "fast.so")
    with pytest.raises(hodei.WorkerError, match=r"fast\.so was rebuilt"):
        cluster.map(lambda path: bool(ctypes.CDLL(path)), ["./fast.so"], send=".", strict=True)[0]


def test_a_saved_notebook_fails_only_the_call_that_reads_it(cluster):
    write({"day.ipynb": "old"})
    with cluster.executor(send=".", strict=True) as pool:
        write({"day.ipynb": "newer"})
        assert pool.submit(abs, -1).result() == 1
        assert "day.ipynb has changed" in str(pool.submit(Path("day.ipynb").read_text).exception())


def test_a_retry_can_end_and_begin_to_be_strict(cluster, settings):
    results = cluster.map(lambda n: settings.RATE / n, [0], send=".").wait()
    for options, error in [({"strict": True}, hodei.WorkerError), ({}, hodei.WorkerError), ({"strict": False}, ZeroDivisionError)]:
        assert type(results.retry(**options).failures()[0].exception) is error


@pytest.mark.parametrize(("option", "value"), [("strict", "yes"), ("may_differ", [1])])
def test_bad_options_are_named(cluster, option, value):
    with pytest.raises(TypeError, match=f"{option}: expected"):
        cluster.executor(**{option: value})
