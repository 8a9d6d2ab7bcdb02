"""Maps that the code of a release has started can be read and retried. That code comes from the history of the repository."""

import subprocess
import sys
from pathlib import Path

import pytest
from harness import REPOSITORY, write

import hodei

RELEASES = {"0.4.0": "5ea34f0", "0.5.0": "df56f17", "0.6.0": "6b38b67", "0.7.0": "f3abc8bd", "0.8.0": "0add8233"}
START = """
    import os, sys
    from hodei import Job, connect
    sys.path.append(os.getcwd())
    import released
    class Score:
        def __init__(self, value): self.value = value
    def load(): sys.loaded = True
    def call(number, public):
        if number == 0 and gate.note(number) == 1:
            raise KeyError(number)
        return Score(released.RATE * number), public, connect, hasattr(sys, "loaded")
    env = {{"PYTHONPATH": os.path.dirname(hodei.__path__[0])}}
    results = connect().map(call, [1, 0], [Job] * 2, name={name!r}, send=".", python=sys.executable, env=env, {options})
    print(hodei.__version__, len(results.failures()))
"""


@pytest.fixture
def released_env(fleet, tmp_path_factory):
    def extract(version):
        directory = tmp_path_factory.mktemp("release")
        tar = subprocess.run(["git", "-C", REPOSITORY, "archive", f"{RELEASES[version]}:node/python", "hodei"], capture_output=True)
        if tar.returncode:
            pytest.skip(f"the checkout lacks the commit of {version}")
        subprocess.run(["tar", "-x", "-C", directory], input=tar.stdout, check=True)
        return {**fleet.env, "PYTHONPATH": str(directory)}

    return extract


@pytest.mark.parametrize(
    ("version", "options"),
    [
        ("0.4.0", ""),
        ("0.5.0", ""),
        ("0.5.0", "initializer=load"),
        ("0.5.0", "strict=True, may_differ='released.PID'"),
        ("0.6.0", ""),
        ("0.6.0", "initializer=load"),
        ("0.6.0", "strict=True, may_differ='released.PID'"),
        ("0.7.0", ""),
        ("0.7.0", "initializer=load"),
        ("0.7.0", "strict=True, may_differ='released.PID'"),
        ("0.8.0", ""),
        ("0.8.0", "initializer=load"),
        ("0.8.0", "strict=True, may_differ='released.PID'"),
    ],
)
def test_a_map_of_a_release_is_read_and_retried(cluster, client, released_env, version, options):
    """Its pickles name the modules of that release, which the retry's worker does not have."""
    write({"released.py": "import numpy, os\nRATE, PID, SOURCE = 5, os.getpid(), numpy.random.default_rng(1)"})
    name = f"{version} {options}"
    assert client(START.format(name=name, options=options), released_env(version)).line() == f"{version} 1"
    results = cluster.attach(name)
    [failure] = results.failures()
    assert (failure.item, type(failure.exception)) == ((0, hodei.Job), KeyError)
    values = list(results.retry(env={"PYTHONPATH": str(Path(hodei.__file__).parents[1])}))
    assert [(score.value, *rest) for score, *rest in values] == [(it, hodei.Job, hodei.connect, "load" in options) for it in (5, 0)]


@pytest.mark.parametrize("version", RELEASES)
@pytest.mark.parametrize("size", [1, 1 << 20])
def test_a_release_reads_and_retries_a_new_map(cluster, client, released_env, gate, version, size):
    table = bytes(size)
    cluster.map(lambda n: n / (gate.note(n) - n) + table[0], [0, 1], name=f"for {version}", python=sys.executable, warm=size > 1).wait()
    assert client(f"print(list(hodei.connect().attach('for {version}').retry()))", released_env(version)).line() == "[0.0, 1.0]"
