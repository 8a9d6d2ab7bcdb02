"""What the calls of a map or an executor find on their workers: the client's code, and the packages of `requirements`.

            client                             input of the job      worker
code        `_sources`, `_sent`, `_modules`    the table             `_imports`
packages    `_requirements`, `_pins`           the description       `_venvs`

A copy counts as the client's code only if it was compared with it. Any other fails when it is read, or is built again. A call
that evidently needs a file in which the worker differs is refused (`_access`). The worker cannot see what native code and other programs
read, so the client also names every file that differs. What may be harmless only warns, unless the calls are `strict`.
"""

import functools
import glob
import importlib.util
import marshal
import os
import posixpath
import threading
import time
import uuid
import zlib
from collections import Counter
from collections.abc import Iterable
from importlib import resources

from . import _access, _imports, _options, _requirements, _runner, _sent, _venvs, _watch
from ._connection import Json, log
from ._errors import WorkerError
from ._modules import Survey, may_be_module
from ._options import CallOptions
from ._sources import PAUSE_FACTOR, QUICK_CHECK, Variables, recorder

# The later versions depend on reference counts, and equal files must have equal bytes.
MARSHAL_VERSION = 2
# For the retry of a map that release 0.4.0 has started.
UNKNOWN_CODE: Json = {"path": ["."], "modules": {}, "versions": {}, "metadata": {}, "inherited": [], "failed": [], "partial": True}
# Seconds. No watcher sees what another machine writes to a shared file system.
CHECK_INTERVAL = 1.0
MAX_NAMED = 10
# For the changed files of a directory that have the same extension, such as a script's results.
MAX_WARNINGS = 3

IGNORED = "calls lack what Git ignores: %s. List each in .hodeiignore, after a `!` if calls need it and it is not secret"
CHANGED = "calls do not see what has changed since the executor read send=: %s. Create a new one, or add outputs to .hodeiignore"
PARTIAL = 'strict: relative paths would mean other files on workers. Enter your project\'s directory (os.chdir), and pass send="."'

_warned: set[str] = set()
_warned_lock = threading.Lock()


class Environment:
    """`earlier` is the manifest of the array that a retry follows."""

    def __init__(self, options: CallOptions, earlier: Json | None = None, *, new_function: bool = False) -> None:
        manifest = earlier or {}
        self._is_own_code = not earlier or new_function or "send" in options
        self.sent = _sent.Sent(_options.as_list(options.get("send")))
        required = manifest.get("packages") or _requirements.of_lines(manifest.get("requirements", []))
        self.packages = _requirements.read(options, self.sent, required)
        self._script = self.sent.places(script) if (script := _imports.file_of("__main__")) else []
        if self.packages:
            self.packages.setdefault("script", self._script)
            chooses_again = earlier and "requirements" in options
            may_have_changed = (chooses_again or self._is_own_code) and _requirements.builds_unsent_directory(self.packages)
            if may_have_changed or (chooses_again and not self.packages["locked"]):
                # No cached environment has this key.
                self.packages["nonce"] = uuid.uuid4().hex
            elif earlier and self._is_own_code and not self.packages["locked"]:
                # Only a worker knows whether a dependency is such a directory.
                self.packages["revision"] = uuid.uuid4().hex
        self.code: Json = manifest.get("code", UNKNOWN_CODE)
        given = {**self.code, **options}
        self._is_strict = bool(given.get("strict"))
        # The variables that have changed under an executor. Following them would give each call other inputs.
        self._volatile: set[tuple[str, str]] = set()
        if self._is_own_code:
            self.code = {**self._read_code(), "unsent": self.sent.marks if self.sent.roots else None, "partial": self.sent.is_partial}
            self.code["client"] = {"links": self.sent.links(), "excluded": self.sent.excluded()}
            self._read_variables()
            self._read_environ()
        self.code = {**self.code, "strict": self._is_strict, "may_differ": _options.as_list(given.get("may_differ"))}
        if self._is_strict and self.code["partial"]:
            raise WorkerError(PARTIAL)
        ignored = _sent.lacking(self.code.get("unsent") or {})
        if self._is_strict and ignored:
            raise WorkerError(IGNORED % _listed(ignored))
        if new := _not_yet_warned(ignored):
            log.warning(f"hodei: {IGNORED}", _listed(new))
        self._sent_modules = self.code["modules"]
        self._lock, self._changes, self._check_at = threading.Lock(), 0, 0.0
        # The content of `_imports.CHANGES`, and the marks that it was made of.
        self._changed_marks, self._marks = b"", self.sent.marks
        # The places of the modules that the client has imported as they were sent. It goes on running them, whatever happens to the file.
        self._running = self._running_places(self.code)
        # The places that calls would miss the change of.
        self._changed: set[str] = set()
        self._warnings = Counter[tuple[str, str]]()

    @property
    def manifest(self) -> Json:
        """What a retry needs to know. Release 0.4.0 reads `requirements`."""
        lines = [line for step in self.packages["steps"] for line in step] if self.packages else []
        return {"requirements": lines, "packages": self.packages, "code": self.code}

    def current(self) -> tuple[Json, bytes]:
        """For a call that an executor gets now: the table, which stays the same object if it can, and how the files have changed."""
        with self._lock:
            watcher, start = _watch.watcher(os.getpid()), time.monotonic()
            self._changes, paths = watcher.changes(self._changes)
            paths = None if start >= self._check_at else paths
            may_be_code = paths is None or any(may_be_module(os.path.basename(path)) for path in paths)
            if is_new := self._generation != recorder.generation or (may_be_code and self._fingerprint != self._survey.fingerprint()):
                self._update_code()
                self._read_variables()
                watcher.watch(self._survey.directories)
            if is_new or paths != set():
                if not watcher.watch(self.sent.compare(paths)):
                    self._check_at = 0.0
                if is_new or self._marks is not self.sent.marks:
                    self._update_marks()
            if paths is None:
                interval, now = CHECK_INTERVAL * watcher.watch(self.sent.directories | self._survey.directories), time.monotonic()
                self._check_at = now + max(interval, PAUSE_FACTOR * (now - start - QUICK_CHECK))
            if changed := self._variables.changed():
                self._volatile |= changed
                self._read_variables()
            if list(os.environ) != self._environ:
                self._read_environ()
            if self._is_strict and self._changed:
                raise WorkerError(CHANGED % _listed(sorted(self._changed)))
            return self.code, self._changed_marks

    def _update_marks(self) -> None:
        at_start, self._marks = self.code["unsent"] or {}, self.sent.marks
        changes: Json = dict.fromkeys(at_start.keys() - self._marks.keys())
        for place, mark in self._marks.items():
            if mark != at_start.get(place) and not (mark <= _access.EDITED and place in self._running):
                changes[place] = mark
        self._changed_marks = marshal.dumps(changes, MARSHAL_VERSION) if changes else b""
        edited = (place for place, mark in changes.items() if mark in (_access.EDITED, _access.REMOVED))
        added = (place for place in _sent.lacking(self._marks) if place not in at_start)
        # The code of scripts and notebooks travels with the call.
        changed = {it for it in (*edited, *added) if not (it in self._script or it.endswith(".ipynb"))}
        if not self._is_strict:
            self._warn_of_changes(sorted(changed - self._changed))
        self._changed = changed

    def _read_code(self) -> Json:
        self._generation, self._survey = recorder.generation, Survey(self.sent)
        code = self._survey.table()
        self._fingerprint = self._survey.fingerprint()
        self._imported = [name for name, it in code["modules"].items() if it[2] == _imports.IMPORTED]
        return code

    def _update_code(self) -> None:
        known, code = self.code["modules"], self._read_code()
        self._running = self._running_places(code)
        if new := {name: it for name, it in code["modules"].items() if name not in known or (it[0] and not {*it[0]} & {*known[name][0]})}:
            self.code = {**self.code, "modules": known | new, "failed": code["failed"]}

    def _running_places(self, code: Json) -> set[str]:
        imported = ((it, self._sent_modules.get(name, [()])) for name, it in code["modules"].items() if it[2] != _imports.ON_DISK)
        return {place for it, sent in imported if {*it[0]} & {*sent[0]} for place in it[1]}

    def _read_variables(self) -> None:
        self._variables = Variables(recorder.recorded(self._imported), self._volatile, self._is_strict)
        if self._variables.checksums != self.code.get("checksums"):
            self.code = {**self.code, "checksums": self._variables.checksums, "whole": self._is_strict}

    def _read_environ(self) -> None:
        self._environ = list(os.environ)
        if self.sent.roots:
            names = sorted(zlib.crc32(os.fsencode(name)) for name in self._environ)
            self.code = {**self.code, "client": {**self.code["client"], "variables": names}}

    def _warn_of_changes(self, places: list[str]) -> None:
        kinds = {it: (posixpath.dirname(it), posixpath.splitext(it)[1]) for it in places}
        if named := [it for it in places if self._warnings[kinds[it]] < MAX_WARNINGS]:
            self._warnings.update(set(kinds.values()))
            log.warning(f"hodei: {CHANGED}", _listed(named))


def files(code: Json, packages: Json | None) -> list[tuple[str, bytes]]:
    """The inputs that all tasks share. `_imports` takes a file that is newer than the table for the work of a call."""
    table = {key: value for key, value in code.items() if key not in ("metadata", "unsent", "checksums", "client")}
    found = [program("imports"), program("state"), (_imports.TABLE, marshal.dumps(table, MARSHAL_VERSION))]
    found += [(f"{_runner.HOME}/{name}", content.encode()) for name, content in code["metadata"].items()]
    return [*found, program("venvs"), (_venvs.DESCRIPTION, marshal.dumps(packages, MARSHAL_VERSION))] if packages else found


def unsent(code: Json) -> list[tuple[str, bytes]]:
    """More shared inputs. A warm process outlasts their change."""
    marks, checksums = code.get("unsent"), code.get("checksums", {})
    content = marshal.dumps((marks, checksums, code.get("client", {})), MARSHAL_VERSION)
    found = [(_imports.UNSENT, content)] if marks is not None or checksums else []
    return found if marks is None else [program("access"), *found]


@functools.cache
def program(name: str) -> tuple[str, bytes]:
    """A module for the worker, as byte code."""
    code = compile(resources.files(__package__).joinpath(f"_{name}.py").read_bytes(), f"hodei/_{name}.py", "exec", optimize=2)
    return f"{_runner.HOME}/_hodei_{name}.pyc", importlib.util.MAGIC_NUMBER + bytes(12) + marshal.dumps(code)


def _not_yet_warned(subjects: Iterable[str]) -> list[str]:
    with _warned_lock:
        new = sorted(set(subjects) - _warned)
        _warned.update(new)
    return new


def _listed(names: list[str]) -> str:
    return ", ".join(names[:MAX_NAMED]) + (f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else "")


def warn_of(differences: bytes) -> None:
    """Logs each of a worker's `Imports.differences` once."""
    lines = differences.decode().splitlines()
    for kind, text in _imports.DIFFERENCES.items() if lines else ():
        named = [line for line in lines if line[0] == kind and (kind != "^" or next(glob.iglob(line[1:], recursive=True), None))]
        if new := _not_yet_warned(named):
            log.warning(f"hodei: {text}", _listed([line[1:] for line in new]))
