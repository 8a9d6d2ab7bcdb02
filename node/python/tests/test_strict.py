"""With `strict=True`, what would warn of a difference between client and worker is refused."""

import importlib
import os
import re
import sys

import pytest
from harness import write

import hodei


@pytest.fixture
def settings(monkeypatch, tmp_path):
    write({"settings.py": "import os\nRATE = 1\nPID = os.getpid()"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("settings")
    del sys.modules["settings"]


def test_each_ignored_file_needs_a_decision_before_a_job_is_submitted(cluster):
    write({".env": "", "data/deep/a.csv": "", "__pycache__/a.pyc": "", ".venv/pyvenv.cfg": "", ".gitignore": "*"})
    for start in (cluster.executor, lambda **options: cluster.map(abs, [1], **options)):
        with pytest.raises(hodei.WorkerError, match=r"Git ignores: \.env, data\. "):
            start(send=".", strict=True)
    write({".hodeiignore": ".env\n!data\n!data/**"})
    assert list(cluster.map(os.path.exists, [".env", "data/deep/a.csv"], send=".", strict=True)) == [False, True]


@pytest.mark.parametrize("send", [None, "src", ".."])
def test_the_working_directory_must_be_sent(cluster, send, monkeypatch):
    write({"project/src/a.py": ""})
    monkeypatch.chdir("project")
    with pytest.raises(hodei.WorkerError, match="relative paths would mean other files"):
        cluster.map(abs, [1], send=send, strict=True)


def test_an_executor_refuses_calls_while_files_differ(cluster, caplog):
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


NESTED = """import abc, dataclasses, enum, functools, logging, pathlib, re, threading, numpy
class Mode(enum.Enum): A, B = 1, 2
@dataclasses.dataclass
class Part: rate: float = 1
class Config(abc.ABC):
    shared = Part()
    def __init__(self): self.part, self.lock, self.me, self.mode, self.act = Part(), threading.Lock(), self, Mode.A, lambda: 1
    @property
    def rate(self): return self.part.rate
    def run(self): pass
CONFIG, OTHER, NAMES, GRID = Config(), Config(), set("abcdefgh"), numpy.zeros(99_999)
SAME = pathlib.Path(__file__).parent / "data", logging.getLogger(__name__), re.compile("a"), functools.cache(abs), re, set("abc"), "\\ud800"
"""


def test_whole_values_are_compared_for_each_call(cluster, monkeypatch, tmp_path):
    write({"nested.py": NESTED})
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "nested", nested := importlib.import_module("nested"))
    with cluster.executor(send=".", strict=True, warm=True, python=sys.executable, env={"PYTHONHASHSEED": "7"}) as pool:
        assert pool.submit(lambda: nested.CONFIG.rate).result() == 1
        nested.CONFIG.part.rate = nested.Config.shared.rate = nested.GRID[77] = 2
        nested.OTHER.mode, nested.Config.run = nested.Mode.B, lambda _: 2
        nested.NAMES ^= {"a", "z"}
        error = str(pool.submit(lambda: nested.CONFIG.rate).exception())
    assert set(re.findall(r"'nested\.(.*?)'", error)) == {"CONFIG", "Config.shared", "Config.run", "GRID", "OTHER", "NAMES"}


def test_a_path_outside_is_refused_unless_it_is_declared(cluster):
    results = cluster.map(lambda path: os.path.exists(path), ["../data", "none"], chunksize=2, send=".", strict=True)
    assert [(it.index, "not found ../data," in str(it.exception)) for it in results.failures()] == [(0, True)]
    assert list(results.retry(may_differ=["../data"])) == [False, False]


def test_may_differ_ends_a_warning(cluster, settings, caplog):
    assert cluster.map(lambda n: n * settings.RATE, [1], send=".", may_differ="settings.*")[0] == 1 and not caplog.messages


@pytest.mark.parametrize(("option", "value"), [("strict", "yes"), ("may_differ", [1])])
def test_bad_options_are_named(cluster, option, value):
    with pytest.raises(TypeError, match=f"{option}: expected"):
        cluster.executor(**{option: value})
