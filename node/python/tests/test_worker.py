"""What a call finds on its worker, and what it says if something is missing."""

import importlib
import math
import os
import random
import sys
import zipfile
from pathlib import Path

import pytest
from harness import write

import hodei


@pytest.fixture
def own_modules(monkeypatch, tmp_path):
    """A module and a package that only this process can import."""
    write({"helpers.py": "def double(n): return 2 * n", "shapes/__init__.py": "", "shapes/square.py": "def area(n): return n * n"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("helpers"), importlib.import_module("shapes.square")
    for name in ("helpers", "shapes", "shapes.square"):
        del sys.modules[name]


def test_a_task_gets_only_its_chunk(cluster):
    items = [random.Random(seed).randbytes(8) for seed in range(6)]

    def files(_):
        return b"".join(path.read_bytes() for path in Path(".hodei-tasks").iterdir())

    seen = cluster.map(files, items, chunksize=2)
    assert [[item for item in items if item in seen[first]] for first in (0, 2, 4)] == [items[:2], items[2:4], items[4:]]


def test_variables(cluster, fleet):
    fleet.cli("secret", "put", "db/password", input="hunter2")
    cores = fleet.json("queue")["capacity"]["cpu_millis"] / 1000
    names = ["HODEI_CPUS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "PGPASSWORD"]
    options = {"cpu": cores, "env": {"MKL_NUM_THREADS": "77"}, "secrets": {"PGPASSWORD": "db/password"}}
    assert list(cluster.map(os.getenv, names, chunksize=5, **options)) == [*[str(math.ceil(cores))] * 3, "77", "hunter2"]


def test_another_version_of_python(cluster, tmp_path):
    fake = "import runpy, sys; sys.version_info = (3, 7, 0); del sys.argv[:2]; runpy.run_path(sys.argv[0], run_name='__main__')"
    write({"old-python": f'#!/bin/sh\nexec {sys.executable} -c "{fake}" "$@"\n'})
    Path("old-python").chmod(0o755)
    wanted = "{}.{}".format(*sys.version_info)
    for error in cluster.map(abs, [1, 2], chunksize=2, python=str(tmp_path / "old-python")).collect(return_exceptions=True):
        assert type(error) is hodei.WorkerError
        assert f"has Python 3.7, and the call needs Python {wanted}" in str(error) and f"image='python:{wanted}'" in str(error)


def test_no_python(cluster, tmp_path):
    with pytest.raises(hodei.WorkerError, match=r"has no Python .* python="):
        list(cluster.map(abs, [1], env={"PATH": str(tmp_path)}))


def test_a_missing_module_is_named_and_a_retry_can_send_it(cluster, own_modules):
    helpers, _ = own_modules
    results = cluster.map(helpers.double, [1, 2], chunksize=2)
    with pytest.raises(hodei.WorkerError, match=r"no module named 'helpers'.*send="):
        results[1]
    assert list(results.retry(send=helpers)) == [2, 4]


def test_a_module_that_the_call_imports_is_missing(cluster):
    [failure] = cluster.map(importlib.import_module, ["hodei"]).failures()
    assert type(failure.exception) is ModuleNotFoundError and "requirements=" in failure.traceback


def test_send_brings_modules(cluster, own_modules):
    helpers, square = own_modules
    ways = [".", [helpers, square], ["helpers.py", Path("shapes")]]
    maps = [cluster.map(lambda n: helpers.double(square.area(n)), [3], send=send) for send in ways]
    assert [results[0] for results in maps] == [18] * len(ways)


def test_requirements_are_installed_once_for_each_list(cluster):
    wheel, info = "tiny-1.0-py3-none-any.whl", "tiny-1.0.dist-info"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("tiny.py", "ANSWER = 42")
        archive.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n")
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{info}/RECORD", "")
    write({"requirements.txt": f"--no-index\n{wheel}\n"})

    def installed(_):
        import tiny

        return tiny.ANSWER, sys.prefix, os.stat(tiny.__file__).st_ctime_ns

    other = cluster.map(installed, [0], requirements=["--no-index", "tiny==1.0"])
    first, *others = cluster.map(installed, range(2), requirements=["--no-index", wheel], send=wheel)
    others += cluster.map(installed, [0], requirements="requirements.txt", send=wheel)
    assert first[0] == 42 and "/.cache/hodei/venvs/" in first[1]
    assert others == [first, first]
    with pytest.raises(hodei.WorkerError, match=r"cannot install the requirements: .*tiny==1\.0"):
        other[0]
