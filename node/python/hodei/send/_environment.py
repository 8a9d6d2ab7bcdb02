"""Collects the environment that calls get on their workers.

The environment has three parts:

- Files: `_sent` selects the files that the option `send` names.
- Code: `_sources` and `_modules` describe the user's modules in a `Table`. On the worker, `_imports` checks imports against that table.
- Packages: `_requirements` turns the option `requirements` into `Packages`. On the worker, `_venvs` installs them.

A module that the client has imported is sent in the imported version, until the client reloads it. All other files are read when the map or
the executor starts.
"""

import os
import threading
import time
import uuid
from typing import NamedTuple

from ..api import _options
from ..api._bundles import Bundle, Content
from ..api._connection import Json
from ..api._options import CallOptions
from ..worker import _runner, _table, _venvs
from ..worker._table import Module, State, Table
from ..worker._venvs import Packages
from . import _programs, _requirements
from ._modules import Survey
from ._programs import File
from ._sent import Sent
from ._sources import recorder

# After checking the files for changes, an executor waits this many times as long as the check took before it checks again.
BACKOFF_FACTOR = 20


class Code(NamedTuple):
    """The client's code as workers should see it."""

    table: Table
    # By path, the files that let `importlib.metadata` find the user's installed projects.
    metadata: dict[str, str]
    # True unless the job's directory is a copy of the client's working directory (see `Sent.is_partial`).
    is_partial: bool
    # The sources of the modules that the client imported or reloaded after the executor started, by place. They override the sent files.
    reloaded: dict[str, bytes]


class Inputs(NamedTuple):
    """The inputs that all tasks of an array share."""

    code: Code
    # The files that `strict=True` needs for its checks. They are not part of the warm key, so a warm process survives a change to them.
    checks: tuple[File, ...] = ()


class Description(NamedTuple):
    """The environment as a map's manifest stores it, so that a retry can recreate it."""

    code: Code
    packages: Packages | None
    is_strict: bool
    # The JSON of `strict._expected.Expected`.
    expected: Json | None

    def to_json(self) -> Json:
        """Returns the manifest's fields. `requirements` duplicates `packages`, because release 0.4.0 reads only the former."""
        code = {"metadata": self.code.metadata, "partial": self.code.is_partial, "strict": self.is_strict, "expected": self.expected}
        return {
            "requirements": [line for step in self.packages.steps for line in step] if self.packages else [],
            "packages": self.packages.to_json() if self.packages else None,
            "code": self.code.table.to_json() | code,
        }

    @staticmethod
    def from_json(fields: Json) -> "Description":
        """Reads the manifest of any release.

        Release 0.4.0 wrote only `requirements`. Release 0.5.0 stored the expectations of strict calls in `client` and `checksums`.
        """
        code = fields.get("code", {})
        packages = fields.get("packages")
        released = {**code["client"], "checksums": code.get("checksums", {}) if code.get("whole") else {}} if "client" in code else None
        return Description(
            code=Code(Table.from_json(code), code.get("metadata", {}), code.get("partial", True), {}),
            packages=Packages.from_json(packages) if packages else _requirements.of_lines(fields.get("requirements", [])),
            is_strict=code.get("strict", False),
            expected=code.get("expected", released),
        )


class Environment:
    """Tracks the code, files and packages of one map or executor. For a retry, `earlier` describes the previous round."""

    def __init__(self, options: CallOptions, earlier: Description | None = None, *, new_function: bool = False) -> None:
        # Whether the code is read from this process. If not, this is a retry that reuses the code of the previous round.
        self._is_own_code = not earlier or new_function or "send" in options
        self.sent = Sent(_options.as_list(options.get("send")))
        self._script = self.sent.places(script) if (script := _table.file_of("__main__")) else []
        self.packages = self._read_packages(options, earlier)
        self._may_differ = _options.as_list(options.get("may_differ", earlier.code.table.may_differ if earlier else None))

        # The sources of the imported modules, by their place in the working directory.
        self._sources: dict[str, Content] = {}
        self._earlier_expectations: Json | None = None
        if earlier and not self._is_own_code:
            code = earlier.code._replace(table=earlier.code.table._replace(may_differ=self._may_differ))
            self._earlier_expectations = earlier.expected
        else:
            table = self._read_code()
            code = Code(table, self._survey.metadata(), self.sent.is_partial, {})
            self._sources = self._sent_sources(table.modules)

        self.inputs = Inputs(code)
        self._lock = threading.Lock()
        self._next_check_at = 0.0

    def _read_packages(self, options: CallOptions, earlier: Description | None) -> Packages | None:
        """Reads the requirements. If a worker's cached environment may be outdated, adds a random value that forces a new build."""
        if not (packages := _requirements.read(options, self.sent, earlier.packages if earlier else None)):
            return None

        packages = packages._replace(script=packages.script or self._script)
        chooses_again = earlier and "requirements" in options
        may_have_changed = (chooses_again or self._is_own_code) and _requirements.builds_unsent_directory(packages)
        if may_have_changed or (chooses_again and not packages.locked):
            return packages._replace(nonce=uuid.uuid4().hex)
        if earlier and self._is_own_code and not packages.locked:
            # A dependency may have been built from a directory on the worker. Only the worker knows that, so let it decide on a new build.
            return packages._replace(revision=uuid.uuid4().hex)
        return packages

    @property
    def description(self) -> Description:
        return Description(self.inputs.code, self.packages, False, self._earlier_expectations)

    def bundles(self) -> list[Bundle]:
        """Packs the files that `send` names."""
        return self.sent.bundles(self._sources)

    def current(self) -> Inputs:
        """Returns the inputs for a call that is submitted now. The result is the same object as long as nothing has changed."""
        with self._lock:
            self._refresh()
            return self.inputs

    def _refresh(self) -> None:
        """Updates the code after an import or a reload, and periodically checks the files for changes."""
        if self._import_generation != recorder.generation:
            self._update_code()

        if (start := time.monotonic()) < self._next_check_at:
            return
        is_outdated = self._fingerprint != self._survey.fingerprint()
        self._next_check_at = start + BACKOFF_FACTOR * (time.monotonic() - start)
        if is_outdated:
            self._update_code()

    def _read_code(self) -> Table:
        self._import_generation = recorder.generation
        self._survey = Survey(self.sent)
        table = self._survey.table(self._may_differ)
        self._fingerprint = self._survey.fingerprint()
        return table

    def _update_code(self) -> None:
        """Surveys the code again, and adds the new and reloaded modules to `inputs`."""
        code = self.inputs.code
        table = self._read_code()
        sources = self._sent_sources(table.modules)
        added = {place: source for place, source in sources.items() if place not in self._sources and place not in self.sent.files}
        self._sources |= sources

        new = {name: it for name, it in table.modules.items() if self._is_new(it, code.table.modules.get(name))}
        if not (new or added):
            return

        new_sources = added | self._sent_sources(new)
        reloaded = code.reloaded | {place: source.data for place, source in new_sources.items()}
        table = code.table._replace(modules=code.table.modules | new, failed=table.failed, excluded=table.excluded, remedies=table.remedies)
        self.inputs = self.inputs._replace(code=code._replace(table=table, reloaded=reloaded))

    def _is_new(self, module: Module, known: Module | None) -> bool:
        """Returns whether `module` should replace the entry `known` in the table.

        If the module's file was sent and the client has not imported it, workers keep the version that was sent.
        """
        if not known:
            return True
        is_kept = module.state == State.ON_DISK and any(place in self.sent.files for place in module.places)
        return bool(module.digests) and not is_kept and set(module.digests).isdisjoint(known.digests)

    def _sent_sources(self, modules: dict[str, Module]) -> dict[str, Content]:
        sources = ((modules[name], source) for name, source in self._survey.sources.items() if name in modules)
        return {place: source for module, source in sources for place in module.places if self._takes_source(place)}

    def _takes_source(self, place: str) -> bool:
        path = self.sent.files.get(place)
        return not os.path.islink(path) if path else self.sent.would_send(place)

    def files(self, code: Code, packages: Packages | None) -> list[File]:
        """Returns the input files that describe the environment. Tasks can share a warm process only if these files are equal.

        The module table must come after the sources. `_imports` assumes that any file newer than the table was written by a call.
        """
        found = [*code.reloaded.items(), _programs.record(_table.TABLE, code.table.to_json())]
        found += [(f"{_runner.HOME}/{name}", content.encode()) for name, content in code.metadata.items()]
        if packages:
            found += [_programs.compiled("worker/_venvs"), _programs.record(_venvs.DESCRIPTION, packages.to_json())]
        return found
