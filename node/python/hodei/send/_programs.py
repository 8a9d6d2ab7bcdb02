"""Provides the runner and its modules as input files for a task. The modules are sent as byte code, which loads faster than source."""

import functools
import importlib.util
import marshal
from importlib import resources
from typing import Any

import cloudpickle

from ..worker._runner import HOME, RUNNER

File = tuple[str, bytes]

# Equal content must give equal bytes. The output of later marshal versions also depends on reference counts.
MARSHAL_VERSION = 2
HEADER = importlib.util.MAGIC_NUMBER + bytes(12)
WORKER_MODULES = ("__init__", "_baseline", "_import_frames", "_imports", "_inline_result", "_loading", "_process_files", "_table", "_warm")


@functools.cache
def runner() -> list[File]:
    """Returns the files that every task needs: the runner, its modules and cloudpickle."""
    files = [(RUNNER, _source("worker/_runner")), (f"{HOME}/_hodei/__init__.pyc", HEADER + marshal.dumps(compile("", "hodei", "exec")))]
    for module, name in ((cloudpickle, "__init__"), (cloudpickle.cloudpickle, "cloudpickle")):
        files.append((f"{HOME}/cloudpickle/{name}.pyc", HEADER + marshal.dumps(module.__loader__.get_code(module.__name__))))
    return files + [compiled(f"worker/{name}") for name in WORKER_MODULES]


@functools.cache
def compiled(name: str) -> File:
    """Compiles a module of this package. On the worker, the module belongs to the package `_hodei`."""
    code = compile(_source(name), f"hodei/{name}.py", "exec", optimize=2)
    return f"{HOME}/_hodei/{name}.pyc", HEADER + marshal.dumps(code)


def record(path: str, fields: dict[str, Any]) -> File:
    return path, marshal.dumps(fields, MARSHAL_VERSION)


def _source(name: str) -> bytes:
    directory, file = name.split("/")
    return (resources.files(__name__.rsplit(".", 2)[0]) / directory / f"{file}.py").read_bytes()
