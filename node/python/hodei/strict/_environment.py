"""On the client: the environment of strict calls.

It refuses new calls while the client's files differ from the sent ones. It also builds the `Expected` record, which tells workers what to
check.
"""

import os
import time
import zlib

from .._errors import WorkerError
from ..api._options import CallOptions
from ..send import _programs
from ..send._environment import BACKOFF_FACTOR, Code, Description, Environment
from ..send._modules import may_be_module
from ..send._programs import File
from ..send._sources import recorder
from ..send._warnings import format_names
from ..worker._table import State, Table
from ..worker._venvs import Packages
from . import _expected, _watch
from ._expected import Expected
from ._files import Files
from ._variables import QUICK_CHECK_SECONDS, Variables

# Seconds between full checks of the files. They are needed because inotify misses what other machines write to a shared file system.
CHECK_INTERVAL = 1.0
WORKER_MODULES = ("__init__", "_access", "_checks", "_expected", "_state")

CHANGED = "calls do not see what has changed since the executor read send=: %s. Create a new one, or add outputs to .hodeiignore"
IGNORED = "calls lack what Git ignores: %s. List each in .hodeiignore, after a `!` if calls need it and it is not secret"
PARTIAL = 'strict: relative paths would mean other files on workers. Enter your project\'s directory (os.chdir), and pass send="."'
OUTDATED = "{} has changed on the client since the executor read send=: create a new executor"
REBUILT = "{} was rebuilt after the client loaded it: restart the client"


class StrictEnvironment(Environment):
    def __init__(self, options: CallOptions, earlier: Description | None = None, *, new_function: bool = False) -> None:
        # The modules that the client has imported.
        self._imported: list[str] = []
        super().__init__(options, earlier, new_function=new_function)

        if self.inputs.code.is_partial:
            raise WorkerError(PARTIAL)
        self._files = Files(self.sent)
        if self._files.lacking:
            raise WorkerError(IGNORED % format_names(sorted(self._files.lacking)))

        self._rebuilt = {place: REBUILT.format(place) for place in self._files.rebuilt()}
        # The variables that have changed while the executor was open. They are no longer tracked, because each further change would give
        # the next call new inputs.
        self._volatile: set[tuple[str, str]] = set()
        # The watcher's count of changes at the last check.
        self._changes = 0
        self._record = Expected({}, None, [], sorted(self._files.excluded), self._files.links(), self._rebuilt)

        if self._expected:
            self._expect(Expected.from_json(self._expected))
        else:
            self._imported = _imported(self.inputs.code.table)
            self._read_variables()
            self._read_environ()

    @property
    def description(self) -> Description:
        return super().description._replace(is_strict=True, expected=self._record._asdict())

    def files(self, code: Code, packages: Packages | None) -> list[File]:
        return [*super().files(code, packages), *(_programs.compiled(f"strict/{name}") for name in WORKER_MODULES)]

    def _expect(self, record: Expected) -> None:
        if record != self._record or not self.inputs.checks:
            self._record = record
            self.inputs = self.inputs._replace(checks=(_programs.record(_expected.PATH, record._asdict()),))

    def _read_code(self) -> Table:
        table = super()._read_code()
        self._imported = _imported(table)
        return table

    def _refresh(self) -> None:
        """Updates the expectations for the next call. Raises `WorkerError` if a file has changed that workers would need."""
        self._follow_files()
        if changed := self._variables.changed():
            self._volatile |= changed
            self._read_variables()
        if list(os.environ) != self._environ:
            self._read_environ()

        differing = self._files.outdated | self._files.lacking
        if refused := sorted(place for place in differing if not self._is_sent_from_memory(place)):
            raise WorkerError(CHANGED % format_names(refused))
        outdated = {place: OUTDATED.format(place) for place in sorted(differing) if place not in self._sources}
        self._expect(self._record._replace(outdated=self._rebuilt | outdated))

    def _is_sent_from_memory(self, place: str) -> bool:
        """Returns whether workers get this file's code from the client's memory, so that changes to the file do not matter."""
        return place in self._sources or place in self._script or place.endswith(".ipynb")

    def _follow_files(self) -> None:
        """Examines the paths that the watcher reports as changed, or all paths if a full check is due."""
        watcher = _watch.watcher(os.getpid())
        start = time.monotonic()
        self._changes, paths = watcher.changes(self._changes)
        # None stands for all paths.
        if start >= self._check_at:
            paths = None

        may_be_code = paths is None or any(may_be_module(os.path.basename(path)) for path in paths)
        if self._generation != recorder.generation or (may_be_code and self._fingerprint != self._survey.fingerprint()):
            self._update_code()
            self._read_variables()
            watcher.watch(self._survey.directories)

        if paths != set():
            self._files.compare(paths)

        # Schedule the next full check. If inotify watches all directories, wait at least `CHECK_INTERVAL`. Otherwise, check as often as the
        # cost of a check allows.
        if paths is None:
            is_watched = watcher.watch(self._files.directories | self._survey.directories)
            interval = CHECK_INTERVAL if is_watched else 0.0
            now = time.monotonic()
            self._check_at = now + max(interval, BACKOFF_FACTOR * (now - start - QUICK_CHECK_SECONDS))

    def _read_variables(self) -> None:
        own = sorted({name.partition(".")[0] for name, it in self.inputs.code.table.modules.items() if it.state != State.SHADOWED})
        self._variables = Variables(recorder.recorded(self._imported), self._volatile, own)
        self._expect(self._record._replace(checksums=self._variables.checksums, own=own))

    def _read_environ(self) -> None:
        self._environ = list(os.environ)
        self._expect(self._record._replace(variables=sorted(zlib.crc32(os.fsencode(name)) for name in self._environ)))


def _imported(table: Table) -> list[str]:
    return [name for name, module in table.modules.items() if module.state == State.IMPORTED]
