"""What the calls of a map or an executor find on their workers: the client's modules, and the packages of `requirements`."""

import functools
import importlib.util
import marshal
from importlib import resources
from pathlib import Path

from . import _imports, _options, _runner
from ._connection import Json, log
from ._jobs import Job
from ._options import CallOptions

_warned: set[str] = set()


class Environment:
    """`earlier` is the manifest and the array that a retry follows."""

    def __init__(self, options: CallOptions, earlier: tuple[Json, Job] | None = None, *, new_function: bool = False) -> None:
        required = earlier[0]["requirements"] if earlier and "requirements" not in options else requirements(options)
        # What a retry needs to know.
        self.manifest: Json = {"requirements": required}
        self._files = [_program("imports"), (_imports.TABLE, marshal.dumps({"path": ["."], "modules": {}, "versions": {}}, 2))]
        if required:
            self._files += [_program("venvs"), (_runner.ENVIRONMENT, "\n".join(required).encode())]

    def files(self) -> list[tuple[str, bytes]]:
        """The inputs that all tasks share. It returns the same list until the client's code changes."""
        return self._files


@functools.cache
def _program(name: str) -> tuple[str, bytes]:
    """A module for the worker, as byte code."""
    code = compile(resources.files(__package__).joinpath(f"_{name}.py").read_bytes(), f"hodei/_{name}.py", "exec")
    return f"{_runner.HOME}/_hodei_{name}.pyc", importlib.util.MAGIC_NUMBER + bytes(12) + marshal.dumps(code)


def warn_of(differences: bytes) -> None:
    """Logs each of a worker's `Imports.differences` once."""
    if new := sorted(set(differences.decode().splitlines()) - _warned):
        _warned.update(new)
        listed = ", ".join("{} {} (here {})".format(*line.split()) for line in new)
        log.warning("hodei: a worker has other versions, so results may differ: %s; pin them with requirements=", listed)


def requirements(options: CallOptions) -> list[str]:
    given = options.get("requirements")
    if isinstance(given, str | Path) and str(given).endswith(".txt"):
        given = Path(given).read_text("utf-8-sig").splitlines()
    lines = [str(line) for line in _options.as_list(given)]
    if any(line.lstrip().startswith(("-e", "--editable")) for line in lines):
        raise ValueError("requirements: an editable install would refer to the directory of one task; leave out -e")
    return lines
