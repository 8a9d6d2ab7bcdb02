"""The runner and its modules, as files for a task. The modules are byte code, which the same version of Python loads faster."""

import functools
import importlib.util
import marshal
from importlib import resources
from typing import Any

import cloudpickle

from ..worker._runner import HOME, RUNNER

File = tuple[str, bytes]

# The later versions depend on reference counts, and equal files must have equal bytes.
MARSHAL_VERSION = 2
HEADER = importlib.util.MAGIC_NUMBER + bytes(12)
WORKER_MODULES = ("__init__", "_baseline", "_import_frames", "_imports", "_loading", "_process_files", "_table", "_warm")


@functools.cache
def runner() -> list[File]:
    """What every task needs."""
    files = [(RUNNER, _source("worker/_runner")), (f"{HOME}/_hodei/__init__.pyc", HEADER + marshal.dumps(compile("", "hodei", "exec")))]
    for module, name in ((cloudpickle, "__init__"), (cloudpickle.cloudpickle, "cloudpickle")):
        files.append((f"{HOME}/cloudpickle/{name}.pyc", HEADER + marshal.dumps(module.__loader__.get_code(module.__name__))))
    return files + [compiled(f"worker/{name}") for name in WORKER_MODULES]


@functools.cache
def compiled(name: str) -> File:
    """A module of this package, for the package `_hodei` on the worker."""
    code = compile(_source(name), f"hodei/{name}.py", "exec", optimize=2)
    return f"{HOME}/_hodei/{name}.pyc", HEADER + marshal.dumps(code)


def record(path: str, fields: dict[str, Any]) -> File:
    return path, marshal.dumps(fields, MARSHAL_VERSION)


def _source(name: str) -> bytes:
    directory, file = name.split("/")
    return (resources.files(__name__.rsplit(".", 2)[0]) / directory / f"{file}.py").read_bytes()
