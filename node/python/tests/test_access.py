"""A call that evidently needs what was not sent is refused, and one that may need it warns."""

import ctypes
import glob
import importlib
import importlib.metadata
import multiprocessing
import os
import pkgutil
import runpy
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from harness import write

import hodei
from hodei import _sent

LIBRARY = """import os
def settings(): return os.path.exists(".env")
def track():
    os.makedirs("runs", exist_ok=True)
    open("runs/mine", "w").close()
    return len(os.listdir("runs"))
"""


def outcomes(cluster, calls, **options):
    """Of calls that share a task, and catch every error."""

    def attempt(call):
        with suppress(Exception):
            return call()

    return cluster.map(attempt, calls, chunksize=len(calls), send=".", **options).collect(return_exceptions=True)


def named(outcome):
    return str(outcome).split("looked for ")[1].split(",")[0].split()[0] if isinstance(outcome, hodei.WorkerError) else outcome


def test_each_use_of_an_ignored_file_is_refused(cluster):
    write(dict.fromkeys(["steps/a.py", "steps/b.py", "own/deep/c.py", "build/tool", "tuned.ini", "data/a.csv", "logs/a.log"], "1"))
    write({".gitignore": "b.py\nown/\nbuild/\n*.ini\n*.csv\n*.log"})

    def importing():
        sys.path.append("own/deep")
        importlib.import_module("c")

    def forking():
        child = multiprocessing.get_context("fork").Process(target=os.path.exists, args=["tuned.ini"])
        child.start()
        child.join()

    calls = [
        ("tuned.ini", lambda: Path("tuned.ini").read_text()),
        ("tuned.ini", lambda: os.path.isfile("tuned.ini")),
        (1, lambda: 1),
        ("tuned.ini", forking),
        ("tuned.ini", lambda: subprocess.call("test -e tuned.ini", shell=True)),
        ("build/tool", lambda: glob.glob("build/*")),
        ("steps/b.py", lambda: os.listdir("steps")),
        ("logs/a.log", lambda: os.listdir("logs")),
        ("steps/b.py", lambda: list(pkgutil.iter_modules(["steps"]))),
        ("own/deep/c.py", lambda: list(pkgutil.iter_modules(["own/deep"]))),
        ("own/deep/c.py", lambda: list(Path("own").rglob("c.*"))),
        ("own/deep/c.py", importing),
        ("data/a.csv", lambda: glob.glob(os.path.abspath("*/*.csv"))),
    ]
    found = outcomes(cluster, [call for _, call in calls], warm=True)
    assert list(map(named, found)) == [place for place, _ in calls]
    line, file = str(found[-2]).split("`")[1], str(found[-2]).split("` to ")[1].split(";")[0]
    write({file: f"{line}\ntuned.ini"})
    assert outcomes(cluster, [lambda: os.listdir("own/deep"), lambda: os.path.exists("tuned.ini")]) == [["c.py"], False]


def test_other_calls_run_and_what_is_ignored_is_named_once(cluster, caplog, tmp_path_factory):
    library = tmp_path_factory.mktemp("site-packages") / "library.py"
    library.write_text(LIBRARY)
    litter = ["in/__pycache__/a.pyc", "in/.a.swp", "client.log", "in/env/pyvenv.cfg", ".env"]
    write(dict.fromkeys([*litter, "in/a.txt", "scratch.py", "cache/a", "out/old", "copy", "runs/0/meta", "tmp/old", "rows.csv"], "1"))
    write({f"huge/{number}": "" for number in range(_sent.MAX_ENTRIES + 1)})
    write({".gitignore": "/*\n!/in\n/in/*\n!a.txt"})

    def caching(path):
        if not os.path.exists(path):
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            Path(path).write_text("1")
        return Path(path).read_text()

    def writing():
        os.makedirs("out/deep", exist_ok=True)
        Path("out/old").write_text("own")
        return Path("out/old").read_text(), os.path.exists("out/stop"), glob.glob("out/*.csv")

    def clearing():
        if os.path.exists("tmp"):
            shutil.rmtree("tmp")
        os.mkdir("tmp")
        return os.listdir("tmp")

    def appending():
        is_new = not os.path.exists("rows.csv")
        with open("rows.csv", "a") as file:
            file.write("header" * is_new)
        return True

    calls = [
        (["a.txt"], lambda: os.listdir("in")),
        (["in/a.txt"], lambda: glob.glob("in/**/*.txt", recursive=True)),
        ([], lambda: list(importlib.metadata.entry_points(group="none"))),
        ("colorsys", lambda: importlib.import_module("colorsys").__name__),
        (False, lambda: runpy.run_path(library)["settings"]()),
        ("scratch.py", lambda: Path("scratch.py").resolve().name),
        (1, lambda: runpy.run_path(library)["track"]()),
        ("1", lambda: caching("cache/a")),
        ("1", lambda: caching("huge/deep/new")),
        (("own", False, []), writing),
        ([], clearing),
        (True, appending),
        ("copy", lambda: shutil.copy(library, "copy")),
    ]
    assert outcomes(cluster, [call for _, call in calls]) == [value for value, _ in calls]
    assert outcomes(cluster, [lambda: subprocess.call(["true", "out"])]) == [0]
    [warning] = caplog.messages
    assert "Git ignores: .env, cache, client.log, copy, huge, out, rows.csv, runs, scratch.py, tmp. " in warning


def test_a_use_that_may_be_harmless_warns(cluster, caplog, monkeypatch):
    write(dict.fromkeys(["data/a.csv", "p/in/a.csv", "p/in/out.csv", "p/cache/a", "p/env/a.csv", "p/ck/1.pt", "p/s.db", "p/old.tmp"], "1"))
    monkeypatch.chdir("p")
    write({".gitignore": "out.csv\ncache\nenv\nck\ns.db\n*.tmp"})
    calls = [
        (False, lambda: os.path.exists("cache/a")),
        (1, lambda: len([name for name in os.listdir("in") if name.startswith("a")])),
        (1, lambda: len(list(Path().rglob("a.csv")))),
        (True, lambda: "in" in os.listdir()),
        (1, lambda: glob.glob("ck/*.pt") or os.mkdir("ck") or Path("ck/2.pt").write_text("2")),
        (1, lambda: os.path.exists("s.db") or Path("s.db").write_text("2")),
        ([], lambda: list(map(os.remove, glob.glob("*.tmp")))),
        ([], lambda: glob.glob("../data/*.csv") + glob.glob("../none/*")),
    ]
    assert outcomes(cluster, [call for _, call in calls]) == [value for value, _ in calls]
    assert "unsent cache, ck, env, in/out.csv, old.tmp, s.db," in caplog.text and "found ../data/*.csv, which" in caplog.text


def test_a_listing_by_a_program_is_refused_unless_it_skips_what_is_unsent(cluster):
    write({**dict.fromkeys(["in/a.csv", "in/b.csv", "in/c.csv", "set/a.csv", "set/_old.csv"], ""), ".gitignore": "[bc].csv\n_*"})
    commands = ["ls in", "cat in/*.csv", "cat in/a*.csv", "ls set"]
    calls = [*(lambda it=it: subprocess.call(it, shell=True) for it in commands), lambda: glob.glob("in/a*")]
    found = outcomes(cluster, calls)
    assert all("`!*.csv` to in/.hodeiignore" in str(it) for it in found[:2]) and found[2:] == [0, 0, ["in/a.csv"]]


def test_a_path_beside_what_was_sent_warns(cluster, caplog):
    write(dict.fromkeys(["src/in/a.csv", "in/a.csv", "data/a.csv", "tuned.ini"], ""))
    results = cluster.map(glob.glob, ["in/*.csv", "data/*.csv", "tuned.ini", "none"], chunksize=4, send="src")
    assert list(results) == [["in/a.csv"], [], [], []] and "not found data/*.csv, tuned.ini, which" in caplog.text


def test_an_initializer_and_a_retry_are_refused(cluster):
    write({"tuned.ini": "", ".gitignore": "*.ini"})
    results = cluster.map(abs, [1], send=".", initializer=os.path.exists, initargs=["tuned.ini"])
    assert named(results.failures()[0].exception) == named(results.retry().failures()[0].exception) == "tuned.ini"


def test_a_warm_process_follows_the_clients_files(cluster):
    write({"in/a": "", "old": "", "size": "", ".gitignore": "*.csv"})
    pids = set()
    for name in ("first.csv", "second.csv"):
        write({name: ""})
        pids.add(cluster.map(lambda _: os.getpid(), [0], send=".", warm=True)[0])
        os.remove(name)
    with cluster.executor(1, send=".", warm=True) as pool:
        assert pool.submit(lambda: (os.path.exists("second.csv"), {os.getpid()})).result() == (False, pids)
        write({"in/b": "", "size": "1"})
        os.remove("old")
        assert pool.submit(os.path.exists, "size").result()
        assert "in/b, which is newer than the executor" in str(pool.submit(os.listdir, "in").exception())
        for function, name in ((os.path.exists, "old"), (os.path.getsize, "size")):
            assert f"{name} has changed" in str(pool.submit(function, name).exception())


def test_a_library_that_was_rebuilt_after_the_client_loaded_it(cluster):
    shutil.copy(psutil._psutil_linux.__file__, "new")
    ctypes.CDLL(shutil.copy("new", "./fast.so"))
    os.replace("new", "fast.so")
    with pytest.raises(hodei.WorkerError, match=r"fast\.so was rebuilt"):
        cluster.map(lambda path: bool(ctypes.CDLL(path)), ["./fast.so"], send=".")[0]


def test_wildcards_stand_for_many_files(cluster, monkeypatch):
    monkeypatch.setattr(_sent, "MAX_ENTRIES", 4)
    write({name.format(number): "" for number in range(9) for name in ("in/{}.csv", "huge/{}/a", "mixed/a.{}")})
    write({"mixed/sent/a": "", ".gitignore": "*.csv\nhuge\na.?"})
    assert set(_sent.Sent(["."]).marks) == {"in/*.csv", "huge", "huge/*", "mixed/*", "mixed/sent"}
    paths = ["in/a.txt", "mixed/sent/b", "in/8.csv", "huge/8/a", "mixed/a.8"]
    calls = [*(lambda path=path: os.path.exists(path) for path in paths), lambda: glob.glob("in/*.txt"), lambda: glob.glob("huge/8/*")]
    assert list(map(named, outcomes(cluster, calls))) == [False, False, paths[2], False, paths[4], [], "huge/8"]
