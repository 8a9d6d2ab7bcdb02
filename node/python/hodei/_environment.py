"""What the calls of a map or an executor find on their workers: the client's code, and the packages of `requirements`.

            client                      input of the job      worker
code        `_sources`, `_modules`      the table             `_imports`
packages    `_requirements`, `_pins`    the description       `_venvs`
"""

import functools
import importlib.util
import marshal
import threading
import uuid
from importlib import resources

from . import _imports, _options, _requirements, _runner, _venvs
from ._connection import Json, log
from ._modules import Sent, Survey
from ._options import CallOptions
from ._sources import recorder

# The later versions depend on reference counts, and equal files must have equal bytes.
MARSHAL_VERSION = 2
# For the retry of a map that release 0.4.0 has started.
UNKNOWN_CODE: Json = {"path": ["."], "inherited": [], "modules": {}, "versions": {}, "metadata": {}}

_warned: set[str] = set()
_warned_lock = threading.Lock()


class Environment:
    """`earlier` is the manifest and the array that a retry follows."""

    def __init__(self, options: CallOptions, earlier: tuple[Json, object] | None = None, *, new_function: bool = False) -> None:
        manifest = earlier[0] if earlier else {}
        self._sent = Sent(_options.as_list(options.get("send")))
        required = manifest.get("packages") or _requirements.of_lines(manifest.get("requirements", []))
        self.packages = _requirements.read(options, self._sent, required)
        if self.packages and (script := _imports.file_of("__main__")):
            self.packages.setdefault("script", self._sent.places(script))
        if earlier and "requirements" in options and self.packages and not self.packages["locked"]:
            # No cached environment has this key, so the versions are chosen again.
            self.packages["nonce"] = uuid.uuid4().hex
        self._is_own_code = not earlier or new_function or "send" in options
        self._generation = recorder.generation
        self._code: Json = Survey(self._sent).table() if self._is_own_code else manifest.get("code", UNKNOWN_CODE)
        self._files = self.files_with(self.packages)

    @property
    def manifest(self) -> Json:
        """What a retry needs to know. Release 0.4.0 reads `requirements`."""
        lines = [line for step in self.packages["steps"] for line in step] if self.packages else []
        return {"requirements": lines, "packages": self.packages, "code": self._code}

    def files(self) -> list[tuple[str, bytes]]:
        """The inputs that all tasks share. It returns the same list until they change."""
        if self._generation != recorder.generation and self._is_own_code:
            self._generation, known = recorder.generation, self._code["modules"]
            imported = Survey(self._sent).imported().items()
            # A new table ends warm processes, so a module that was expected changes nothing.
            if new := {name: entry for name, entry in imported if entry[0] and not set(entry[0]) & set(known.get(name, [()])[0])}:
                self._code = {**self._code, "modules": {**known, **new}}
                self._files = self.files_with(self.packages)
        return self._files

    def set_packages(self, packages: Json) -> None:
        self.packages, self._files = packages, self.files_with(packages)

    def files_with(self, packages: Json | None) -> list[tuple[str, bytes]]:
        table = {key: value for key, value in self._code.items() if key != "metadata"}
        files = [_program("imports"), (_imports.TABLE, marshal.dumps(table, MARSHAL_VERSION))]
        files += [(f"{_runner.HOME}/{name}", content.encode()) for name, content in self._code["metadata"].items()]
        return [*files, _program("venvs"), (_venvs.DESCRIPTION, marshal.dumps(packages, MARSHAL_VERSION))] if packages else files


@functools.cache
def _program(name: str) -> tuple[str, bytes]:
    """A module for the worker, as byte code."""
    code = compile(resources.files(__package__).joinpath(f"_{name}.py").read_bytes(), f"hodei/_{name}.py", "exec", optimize=2)
    return f"{_runner.HOME}/_hodei_{name}.pyc", importlib.util.MAGIC_NUMBER + bytes(12) + marshal.dumps(code)


def warn_of(differences: bytes) -> None:
    """Logs each of a worker's `Imports.differences` once."""
    with _warned_lock:
        new = sorted(set(differences.decode().splitlines()) - _warned)
        _warned.update(new)
    if new:
        listed = ", ".join("{} {} (here {})".format(*line.split()) for line in new)
        log.warning("hodei: a worker has other versions, so results may differ: %s; pin yours with requirements=", listed)
