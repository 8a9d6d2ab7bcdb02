"""By default, nothing watches a call. If it fails for a file that was not sent, its error says how to send that."""

import os
import sys
from pathlib import Path

import numpy
import pytest
from harness import write, write_checkout

import hodei


def test_the_default_loads_nothing_of_strict_and_patches_nothing(client, fleet):
    """An audit hook cannot be listed, but each earlier one is told of a new one. Only a warm process has one, to track its files."""
    hook = "sys.addaudithook(lambda event, _: event == 'sys.addaudithook' and sys.hooks.append(event))"
    write({"site/sitecustomize.py": f"import sys\nsys.hooks = []\n{hook}"})
    write_checkout({"model.py": "", "ignored": "", ".gitignore": "ignored"})
    code = """
        import os, posix, sys
        def look(_=None):
            strict = any("strict" in name.split(".") for name in sys.modules if "hodei" in name)
            replaced = [it for it in vars(posix).keys() & {*os.__all__} - {"environ"} if vars(os)[it] is not vars(posix)[it]]
            return strict, bool(replaced) or type(os.environ._data) is not dict, bool(sys.hooks)
        cluster, options = hodei.connect(), {"send": ".", "warm": True, "env": {"PYTHONPATH": os.path.abspath("site")}}
        with cluster.executor(initializer=int, **options) as pool:
            print(pool.submit(look).result(), cluster.map(look, [0], **options)[0])
        print(cluster.map(look, [0], **{**options, "warm": False})[0], look())
        os.remove("ignored")
        print(cluster.map(look, [0], strict=True, **options)[0])
    """
    process = client(code, {**fleet.env, "PYTHONPATH": os.path.abspath("site")})
    warm, untouched, strict = (False, False, True), (False, False, False), (True, True, True)
    assert process.communicate()[0].splitlines() == [f"{warm} {warm}", f"{untouched} {untouched}", str(strict)]


def test_state_variables_and_ignored_files_draw_no_warning(cluster, caplog, monkeypatch, tmp_path):
    write_checkout({"harmless.py": "import os\nPID = os.getpid()", "cache/a": "", ".env": "", ".gitignore": "cache\n.env"})
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "harmless", harmless := __import__("harmless"))
    monkeypatch.setenv("SCALE", "2")

    def call():
        return bool(harmless.PID), os.getenv("SCALE"), os.path.exists("cache/a"), os.path.exists("../up")

    with cluster.executor(send=".") as pool:
        write({"result.json": ""})
        assert pool.submit(call).result() == (True, None, False, False)
    assert not caplog.messages


def test_the_error_says_how_to_send_a_file(cluster, monkeypatch, tmp_path):
    write(dict.fromkeys(["up.csv", "p/in/a.csv", "p/data/deep/a.csv", "p/private"], "1"))
    monkeypatch.chdir("p")
    write_checkout({".gitignore": "data/\n*.csv", ".hodeiignore": "private"})
    os.symlink("..", "link")

    def wrapping():
        try:
            Path("in/a.csv").read_text()
        except OSError as error:
            raise ValueError("no input") from error

    calls = [
        (Path("in/a.csv").read_text, f"add the line `!/a.csv` to {tmp_path}/p/in/.hodeiignore"),
        (
            lambda: Path("data/deep/a.csv").absolute().read_text(),
            f"add the line `!/data` to {tmp_path}/p/.hodeiignore, and start a new map or executor",
        ),
        (lambda: numpy.loadtxt("data/deep/a.csv"), "Git ignores data"),
        (Path("private").read_text, ".hodeiignore excludes private"),
        (Path("new").read_text, "new is newer than what was sent"),
        (Path("../up.csv").read_text, "../up.csv is outside of what is sent"),
        (Path("link/up.csv").read_text, "link is a link"),
    ]
    with cluster.executor(send=".", warm=True, python=sys.executable) as pool:
        write({"new": ""})
        for call, advice in calls:
            error = pool.submit(call).exception()
            assert type(error) is FileNotFoundError and advice in str(error)
        assert "Git ignores a.csv" in pool.submit(wrapping).exception().__notes__[0]
        error = pool.submit(Path("absent").read_text).exception()
        assert str(error).endswith("directory: 'absent'") and str(error.__cause__).endswith(str(error))
    assert 'pass send="."' in str(cluster.map(Path.read_text, [Path("new")]).failures()[0].exception)
    with pytest.raises(hodei.InitializerFailed, match="Git ignores data"):
        cluster.map(abs, [1], send=".", initializer=Path("data/deep/a.csv").read_text)[0]
    write({".hodeiignore": "!/data\n!a.csv"})
    assert cluster.map(Path.read_text, [Path("data/deep/a.csv")], send=".")[0] == "1"


def test_the_error_says_where_calls_start(cluster, monkeypatch):
    write({"cfg.txt": "", "notebooks/own.txt": ""})
    monkeypatch.chdir("notebooks")
    failures = cluster.map(Path.read_text, [Path("../cfg.txt"), Path("own.txt")], send="..").failures()
    for failure, path in zip(failures, ["cfg.txt", "notebooks/own.txt"], strict=True):
        assert f"(calls start in the root of what is sent, so the path of this file is {path})" in str(failure.exception)
