"""The programs in the manuals of releases give the same results with today's package. `manuals/` has them word for word."""

import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
from harness import Fleet, write
from packages import UV, wheel

import hodei

# The names that the manuals' fragments leave to the reader. `/dev/null` keeps pip from the machine's configuration.
PRELUDE = """
import asyncio, functools, os, sys, hodei
env = {"PIP_CONFIG_FILE": "/dev/null", "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": os.path.abspath("wheels")}
cluster = hodei.connect()
"""
# The workers of the tests have no packages of their own.
WITH_PACKAGES = """
import site
env["PYTHONPATH"] = site.getsitepackages()[0]
"""
RUN = """
import ast, asyncio, sys
_pending = eval(compile(sys.stdin.read(), "program", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT))
if _pending:
    asyncio.run(_pending)
"""


class Case(NamedTuple):
    """What a program prints, with the code around it if it is a fragment."""

    output: str
    before: str = ""
    after: str = ""


README = Case(f"{[n * n for n in range(1000)]}\n998001\n")
SWEEP = Case(
    "1\n2\n[1, 2]\n",
    "fit, grid = abs, [-1, -2]",
    "print(scores)",
)
MODEL = Case(
    "[10, 20]\n",
    WITH_PACKAGES
    + """
import joblib, operator, types
joblib.dump(types.SimpleNamespace(predict=functools.partial(operator.mul, 10)), "model.pkl")
cluster.map, rows = functools.partial(cluster.map, env=env), [1, 2]
""",
    "print(list(scores))",
)
EXECUTOR = Case(
    "42\n",
    WITH_PACKAGES
    + """
import dask
cluster.executor, simulate, graph = functools.partial(cluster.executor, env=env), abs, dask.delayed(abs)(-1)
""",
    "print(future.result())",
)
SEARCH = Case(
    "{'alpha': 0.01}\n",
    WITH_PACKAGES
    + """
import joblib
from sklearn import linear_model, model_selection
hodei.register_joblib = functools.partial(hodei.register_joblib, env=env)
model, grid, X, y = linear_model.Ridge(), {"alpha": [100, 0.01]}, [[n] for n in range(10)], list(range(10))
def GridSearchCV(*args, **kwargs):
    global search
    search = model_selection.GridSearchCV(*args, **kwargs)
    return search
""",
    "print(search.best_params_)",
)
BUILD = Case("compiling\n['app']\n", "pass", "print(os.listdir('out/dist'))")
LOCKED = Case(
    "trained\n",
    "train, config = __import__('pathlib').Path('trained').absolute().write_text, 'trained'",
    "print(open('trained').read())",
)

# In the order of the programs.
CASES = {
    "0.5.0": [README, SWEEP, MODEL, EXECUTOR, SEARCH, BUILD, LOCKED],
    "0.6.0": [
        README,
        Case("[0, 1, 4, 9, 16]\n"),
        Case(""),
        Case("0 ZeroDivisionError\n[4, 12, 3]\n"),
        Case("epoch 0\nepoch 1\n"),
        Case("[10, 20, 30]\n"),
        Case("1024\n"),
        Case("499500\n"),
        SEARCH,
        Case("compiling\ndone\n", after="print(open('out/app').read(), end='')"),
        Case(""),
        Case("[2, 4]\n"),
        LOCKED,
    ],
}


def write_project() -> None:
    write(
        {
            "Makefile": "dist:\n\t@echo compiling; mkdir dist; touch dist/app dist/app.map\n",
            "ci.toml": "name = 'ci'\nparams.channel.default = 'stable'\njobs.test.run = 'test -f Makefile'\n",
            "pyproject.toml": "[project]\nname = 'project'\nversion = '1'\nrequires-python = '>=3.10'\n",
        }
    )
    subprocess.run([UV, "lock", "--quiet", "--offline", "--no-cache", "--python", sys.executable], check=True)
    # It satisfies the manuals' requirement without an index. Calls import the real package, from `PYTHONPATH`.
    wheel("wheels", "scikit_learn", "1.5.2")


@pytest.mark.parametrize("version", CASES)
def test_the_programs_of_a_manual(tmp_path_factory: pytest.TempPathFactory, version: str) -> None:
    programs = re.findall(r"(?ms)^```python\n(.*?)^```$", Path(__file__).with_name("manuals").joinpath(f"{version}.txt").read_text())
    write_project()

    with Fleet(tmp_path_factory.mktemp("manual"), nodes=1, agents=0, slots=2) as fleet:
        fleet.start()
        fleet.add_agent("--cpus=4", "--memory-mb=8192")
        env = {**fleet.env, "PYTHONPATH": str(Path(hodei.__file__).parents[1])}

        for program, case in zip(programs, CASES[version], strict=True):
            if name := re.match(r"# (\w+\.py)\n", program):
                write({name[1]: program})
            source = "\n".join([PRELUDE if case.before else "", case.before, program, case.after])
            done = subprocess.run([sys.executable, "-c", RUN], input=source, env=env, capture_output=True, text=True)
            assert (done.returncode, done.stdout) == (0, case.output), program + done.stderr
