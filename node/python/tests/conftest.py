"""Fixtures. Tests share one cluster, and each finds it idle.

A function for a worker is defined inside its test, so that it is pickled by value: workers cannot import these modules.
"""

import os
import signal
from contextlib import ExitStack

import pytest
from gate import Gate
from harness import PROGRAMS, Client, Fleet

from hodei.send import _warnings


def pytest_addoption(parser):
    parser.addoption("--seeds", type=int, default=3, help="how many seeds each random model gets")


def pytest_generate_tests(metafunc):
    if "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", range(metafunc.config.getoption("seeds")))


@pytest.fixture(autouse=True)
def _isolated(monkeypatch, tmp_path):
    """Hides the user's cluster and the machine's Docker engine."""
    for name in [name for name in os.environ if name.startswith(("HODEI_", "XDG_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none")
    monkeypatch.setenv("PATH", f"{PROGRAMS}:/usr/bin:/bin")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(_warnings, "_warned", set())
    # A shell ignores SIGINT in background jobs, and clients would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session")
def shared_fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("fleet"), nodes=1, agents=1, slots=4) as fleet:
        fleet.start()
        yield fleet


@pytest.fixture
def fleet(shared_fleet):
    yield shared_fleet
    shared_fleet.cancel_all()


@pytest.fixture
def cluster(fleet):
    with fleet.connect() as cluster:
        yield cluster


@pytest.fixture
def gate(tmp_path_factory):
    return Gate(tmp_path_factory.mktemp("gate"))


@pytest.fixture
def client(fleet, gate):
    """Starts a `Client` whose default cluster is `fleet`, unless it gets another environment."""
    with ExitStack() as stack:

        def start(code, env=fleet.env):
            process = stack.enter_context(Client(code, gate, env))
            stack.callback(process.kill)
            return process

        yield start
