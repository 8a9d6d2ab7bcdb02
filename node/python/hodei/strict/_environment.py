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

FILES_CHANGED = "calls do not see what has changed since the executor read send=: %s. Create a new one, or add outputs to .hodeiignore"
GIT_IGNORED_FILES_NOT_SENT = "calls lack what Git ignores: %s. List each in .hodeiignore, after a `!` if calls need it and it is not secret"
WORKING_DIRECTORY_NOT_SENT = (
    'strict: relative paths would mean other files on workers. Enter your project\'s directory (os.chdir), and pass send="."'
)
FILE_OUTDATED = "{} has changed on the client since the executor read send=: create a new executor"
LIBRARY_REBUILT = "{} was rebuilt after the client loaded it: restart the client"


class StrictEnvironment(Environment):
    def __init__(self, options: CallOptions, earlier: Description | None = None, *, new_function: bool = False) -> None:
        # This list must exist before the base class calls `_read_code`, which fills it.
        self._imported_modules: list[str] = []
        super().__init__(options, earlier, new_function=new_function)

        # Strict calls need a complete copy of the client's working directory.
        if self.inputs.code.is_partial:
            raise WorkerError(WORKING_DIRECTORY_NOT_SENT)
        self._files = Files(self.sent)
        if self._files.unsent_places:
            raise WorkerError(GIT_IGNORED_FILES_NOT_SENT % format_names(sorted(self._files.unsent_places)))

        # The variables that have changed while the executor was open. They are no longer tracked, because each further change would give
        # the next call new inputs.
        self._volatile_variables: set[tuple[str, str]] = set()

        # The number of file changes that the watcher had counted at the last check.
        self._seen_change_count = 0

        # The *expectations* describe the client's state, which workers compare with their own. Start with the state of the files.
        self._rebuilt_library_errors = {place: LIBRARY_REBUILT.format(place) for place in self._files.rebuilt_libraries()}
        self._expectations = Expected(
            checksums={},
            own=None,
            variables=[],
            excluded=sorted(self._files.excluded),
            links=self._files.links(),
            outdated=self._rebuilt_library_errors,
        )

        if self._earlier_expectations:
            # A retry that reuses the previous round's code also reuses that round's expectations.
            self._send_with_calls(Expected.from_json(self._earlier_expectations))
        else:
            # Add this process's module variables and environment variables to the expectations.
            self._imported_modules = _imported_names(self.inputs.code.table)
            self._read_variables()
            self._read_environ()

    @property
    def description(self) -> Description:
        return super().description._replace(is_strict=True, expected=self._expectations._asdict())

    def files(self, code: Code, packages: Packages | None) -> list[File]:
        return [*super().files(code, packages), *(_programs.compiled(f"strict/{name}") for name in WORKER_MODULES)]

    def _send_with_calls(self, expectations: Expected) -> None:
        if expectations != self._expectations or not self.inputs.checks:
            self._expectations = expectations
            self.inputs = self.inputs._replace(checks=(_programs.record(_expected.PATH, expectations._asdict()),))

    def _read_code(self) -> Table:
        table = super()._read_code()
        self._imported_modules = _imported_names(table)
        return table

    def _refresh(self) -> None:
        """Updates the expectations for the next call. Raises `WorkerError` if a file has changed that workers would need."""
        self._check_files()
        if changed := self._variables.changed():
            self._volatile_variables |= changed
            self._read_variables()
        if list(os.environ) != self._environ:
            self._read_environ()

        differing = self._files.outdated | self._files.unsent_places
        if refused := sorted(place for place in differing if not self._is_sent_from_memory(place)):
            raise WorkerError(FILES_CHANGED % format_names(refused))
        outdated = {place: FILE_OUTDATED.format(place) for place in sorted(differing) if place not in self._sources}
        self._send_with_calls(self._expectations._replace(outdated=self._rebuilt_library_errors | outdated))

    def _is_sent_from_memory(self, place: str) -> bool:
        """Returns whether workers get this file's code from the client's memory, so that changes to the file do not matter."""
        return place in self._sources or place in self._script or place.endswith(".ipynb")

    def _check_files(self) -> None:
        """Examines the paths that the watcher reports as changed, or all paths if a full check is due."""
        watcher = _watch.watcher(os.getpid())
        start = time.monotonic()
        self._seen_change_count, changed_paths = watcher.changes(self._seen_change_count)
        if start >= self._next_check_at:
            # A full check is due. None stands for all paths.
            changed_paths = None

        # Survey the code again after an import or a reload, or if a module's file has changed.
        has_imported = self._import_generation != recorder.generation
        code_may_have_changed = changed_paths is None or any(may_be_module(os.path.basename(path)) for path in changed_paths)
        if has_imported or (code_may_have_changed and self._fingerprint != self._survey.fingerprint()):
            self._update_code()
            self._read_variables()
            watcher.watch(self._survey.directories)

        if changed_paths is None:
            self._files.compare(paths=None)
            self._schedule_full_check(watcher, last_check_start=start)
        elif changed_paths:
            self._files.compare(changed_paths)

    def _schedule_full_check(self, watcher: _watch.Watcher, last_check_start: float) -> None:
        """Sets the time of the next full check. The longer the last check took, the later the next one is due."""
        # If inotify watches all directories, it reports most changes, so full checks can be rare.
        is_watched = watcher.watch(self._files.directories | self._survey.directories)
        min_interval = CHECK_INTERVAL if is_watched else 0.0

        now = time.monotonic()
        self._next_check_at = now + max(min_interval, BACKOFF_FACTOR * (now - last_check_start - QUICK_CHECK_SECONDS))

    def _read_variables(self) -> None:
        own = sorted({name.partition(".")[0] for name, it in self.inputs.code.table.modules.items() if it.state != State.SHADOWED})
        self._variables = Variables(recorder.recorded(self._imported_modules), self._volatile_variables, own)
        self._send_with_calls(self._expectations._replace(checksums=self._variables.checksums, own=own))

    def _read_environ(self) -> None:
        self._environ = list(os.environ)
        self._send_with_calls(self._expectations._replace(variables=sorted(zlib.crc32(os.fsencode(name)) for name in self._environ)))


def _imported_names(table: Table) -> list[str]:
    return [name for name, module in table.modules.items() if module.state == State.IMPORTED]
