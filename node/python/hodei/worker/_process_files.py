"""On the worker: the entries of the working directory that last as long as the warm process, because their creator does not run again.

There are two kinds:

- A *fixed* entry is one that an import or the loading of the function has created. Each task finds it as it was then. After a task,
  what calls have put into a fixed directory or appended to a fixed file is removed. Any other change ends the process.
- A *shared* entry is one that the initializer has created. It stays with all that calls write to it. Inside a sent directory, the
  initializer's entries are fixed.

An audit hook sees which entries an import creates, so an import costs no scan, and the files of other threads and processes never pass
for its own. The hook misses what native code, threads and programs create for an import. Before the first call, a scan finds those
entries. Later they could be a call's, so the process ends if any appear in a new directory of the import, or while it runs a program.

The agent resets the working directory between tasks, and can keep only entries at its top. So those in sent directories wait in `STASH`.
"""

import os
import sys
import threading
from contextlib import contextmanager, suppress

from ._baseline import SQLITE_INDEX, Baseline, Descriptors, version
from ._import_frames import call_on_return, outermost_import

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator
    from typing import Any

STASH = ".warm-process-files"
# SQLite creates files with these suffixes beside an open database when it first needs them.
WRITE_AHEAD_LOG = "-wal"
COMPANIONS = (WRITE_AHEAD_LOG, SQLITE_INDEX, "-journal")
# The audit events that may create an entry, and the position of its path among their arguments.
FILE_EVENTS = {"open": 0, "sqlite3.connect": 0, "os.mkdir": 0, "os.symlink": 1, "os.link": 1, "os.rename": 1}
PROGRAM_EVENTS = {"subprocess.Popen", "os.system", "os.posix_spawn", "os.fork"}

CHANGED = "a call has changed {!r}, which an import created, so the process ends: create it in the call or in an initializer"
UNKNOWN_ORIGIN = "an import or a call may have created {!r}, so the process ends: import the module in an initializer"
UNFINISHED = "an import that creates files still runs or is being traced, so the process ends: import that module in an initializer"


class CannotReset(Exception):
    """The next task needs another process. The text is for the user."""


class _Load:
    """An import with all that it imports, or the loading of a function."""

    def __init__(self) -> None:
        # What it has tried to create.
        self.paths: set[str] = set()
        # The entries that existed when it first started a program.
        self.before_program: set[str] | None = None


class ProcessFiles:
    """Watches this process from now on. `directory` has only the job's inputs."""

    def __init__(self, directory: str) -> None:
        self._directory = os.path.realpath(directory)
        self._stash = os.path.join(self._directory, STASH)
        self._inputs = _scan(self._directory)
        self._fixed: dict[str, Baseline] = {}
        self._shared: set[str] = set()
        # Each entry in the stash is named by its index in this list.
        self._stashed: list[str] = []

        # The running load of each thread, if it has created something or may do so.
        self._loads: dict[int, _Load] = {}
        self._has_called = False
        # What the main thread has created outside of any load before the first call, for example by unpickling an argument.
        self._not_loaded: set[str] = set()
        self._unknown_origin: set[str] = set()
        self._input_versions: dict[str, object] = {}
        self._add_audit_hook()

    @contextmanager
    def loading_function(self) -> "Iterator[None]":
        """What this thread creates in the block counts as the work of an import."""
        self._loads.setdefault(threading.get_ident(), _Load())
        try:
            yield
        finally:
            self._end_load()

    def end_loading(self) -> None:
        """Before the first call, keeps what native code and other programs have created for the imports."""
        if self._has_called:
            return

        self._end_load()
        self._fix(self._new_entries(skipped=self._not_loaded))

    def begin_calls(self) -> None:
        self.end_loading()
        self._has_called = True

    def begin_initializer(self) -> None:
        self._input_versions = {path: version(path) for path in self._inputs}

    def end_initializer(self) -> "list[str]":
        """Keeps what the initializer has created or written to. Returns the inputs that it has changed."""
        self._end_load()
        written = {path for path, baseline in self._fixed.items() if self._has_new_companion(path) or not baseline.is_unchanged()}
        # A database and its companions change their kind together.
        databases = {path.removesuffix(WRITE_AHEAD_LOG) for path in written}
        for path in _with_companions(databases):
            self._fixed.pop(path, None)

        new = self._new_entries()
        in_sent_directories = set(filter(self._is_in_sent_directory, new))
        self._shared = set(filter(self._has_lasting_parent, new - in_sent_directories))
        self._fix(in_sent_directories)

        versions, self._input_versions = self._input_versions, {}
        return [self._shown(path) for path, before in versions.items() if version(path) != before]

    def end_task(self) -> "set[str]":
        """Removes the traces of calls from the fixed entries, fills the stash, and returns the names that the agent must keep."""
        if self._loads:
            raise CannotReset(UNFINISHED)
        if self._unknown_origin:
            raise CannotReset(UNKNOWN_ORIGIN.format(self._shown(min(self._unknown_origin))))

        for path, baseline in self._fixed.items():
            if self._has_new_companion(path) or not (baseline.is_unchanged() or baseline.undo_appends()):
                raise CannotReset(CHANGED.format(self._shown(path)))

        kept = {*self._fixed, *filter(os.path.lexists, _with_companions(self._shared))}
        for directory in (path for path, baseline in self._fixed.items() if baseline.is_directory):
            for path in {os.path.join(directory, name) for name in os.listdir(directory)} - kept:
                _remove(path)
        return self._fill_stash({path for path in kept if os.path.dirname(path) not in self._fixed})

    def begin_task(self) -> None:
        """Empties the stash. An entry stays there if an input has taken its place."""
        for index, path in enumerate(self._stashed):
            if not os.path.lexists(path):
                with suppress(OSError):
                    os.rename(os.path.join(self._stash, str(index)), path)

        if self._stashed:
            with suppress(OSError):
                os.rmdir(self._stash)

    def _has_new_companion(self, path: str) -> bool:
        """A call's rows may be in the log of a fixed database, and an open connection reads that even after its removal."""
        return path + WRITE_AHEAD_LOG not in self._fixed and os.path.lexists(path + WRITE_AHEAD_LOG)

    def _fill_stash(self, paths: "set[str]") -> "set[str]":
        at_top = {path for path in paths if os.path.dirname(path) == self._directory}
        self._stashed = sorted(paths - at_top)
        if self._stashed:
            os.mkdir(self._stash)
            at_top.add(self._stash)

        for index, path in enumerate(self._stashed):
            os.rename(path, os.path.join(self._stash, str(index)))
        return set(map(os.path.basename, at_top))

    def _add_audit_hook(self) -> None:
        events = {*FILE_EVENTS, *PROGRAM_EVENTS}

        # Python calls this for each event of the process, and would look up an attribute on a method each time.
        def audit(event: str, arguments: "tuple[Any, ...]") -> None:
            if event not in events:
                return
            # The operation itself reports a bad argument.
            with suppress(OSError, TypeError, ValueError):
                if event in PROGRAM_EVENTS:
                    self._on_program()
                elif event != "open" or arguments[2] & os.O_CREAT:
                    self._on_file_event(event, arguments)

        sys.addaudithook(audit)

    def _on_program(self) -> None:
        if self._has_called and (load := self._current_load()) and load.before_program is None:
            load.before_program = _scan(self._directory, self._shared)

    def _on_file_event(self, event: str, arguments: "tuple[Any, ...]") -> None:
        """The event comes before its operation, which may fail."""
        if self._has_called and threading.get_ident() not in self._loads and not outermost_import():
            return

        name = os.fsdecode(arguments[FILE_EVENTS[event]])
        if event == "sqlite3.connect" and name.startswith("file:"):
            name = name.removeprefix("file:").partition("?")[0]
        path = os.path.realpath(name) if event in ("open", "sqlite3.connect") else _location(name)
        if not self._is_inside(path) or any(map(_is_ignored, self._shown(path).split(os.sep))):
            return

        if not (load := self._current_load()):
            # Another thread may work for an import.
            if threading.current_thread() is threading.main_thread():
                self._not_loaded.add(path)
        elif event in ("os.rename", "os.link"):
            self._note_move(load, _location(os.fsdecode(arguments[0])), path)
        else:
            paths = _with_companions([path]) if event == "sqlite3.connect" else [path]
            load.paths.update(filter(self._has_nothing_of_a_call, paths))

    def _note_move(self, load: _Load, source: str, target: str) -> None:
        """The file of a call does not become the import's by getting another name."""
        if not self._has_nothing_of_a_call(target):
            return

        for path in (source, *_scan(source)):
            if path in load.paths or not self._is_inside(path):
                load.paths.add(target + path.removeprefix(source))

    def _has_nothing_of_a_call(self, path: str) -> bool:
        return not os.path.lexists(path) or (path in self._fixed and self._fixed[path].is_unchanged())

    def _current_load(self) -> "_Load | None":
        """Begins a load if this thread is importing."""
        thread = threading.get_ident()
        if thread not in self._loads and (frame := outermost_import()):
            self._loads[thread] = _Load()
            call_on_return(frame, self._end_load)
        return self._loads.get(thread)

    def _end_load(self) -> None:
        if not (load := self._loads.get(threading.get_ident())):
            return

        if self._has_called:
            self._unknown_origin |= self._appeared_during(load) - load.paths
        self._fix(load.paths)
        del self._loads[threading.get_ident()]

    def _appeared_during(self, load: _Load) -> "set[str]":
        """The new entries that the load may have created in a way that the hook does not see."""
        if load.before_program is not None:
            return _scan(self._directory, self._shared) - load.before_program

        created = load.paths - self._fixed.keys()
        return {entry for path in created if os.path.dirname(path) not in created for entry in _scan(path)}

    def _fix(self, paths: "set[str]") -> None:
        """Records the present state of those paths that exist. An entry in a call's directory goes with that directory."""
        if not paths:
            return

        descriptors = Descriptors()
        # A directory comes before its entries.
        for path in sorted(paths):
            self._fixed.pop(path, None)
            if self._has_lasting_parent(path):
                with suppress(OSError):
                    self._fixed[path] = Baseline(path, descriptors)

    def _new_entries(self, skipped: "Iterable[str]" = ()) -> "set[str]":
        return _scan(self._directory, {*_with_companions(self._shared), *skipped}) - self._inputs - self._fixed.keys()

    def _has_lasting_parent(self, path: str) -> bool:
        parent = os.path.dirname(path)
        return parent == self._directory or parent in self._inputs or parent in self._fixed

    def _is_in_sent_directory(self, path: str) -> bool:
        return os.path.join(self._directory, self._shown(path).partition(os.sep)[0]) in self._inputs

    def _is_inside(self, path: str) -> bool:
        return path.startswith(self._directory + os.sep)

    def _shown(self, path: str) -> str:
        return path.removeprefix(self._directory + os.sep)


def _scan(directory: str, skipped: "Container[str]" = ()) -> "set[str]":
    """The paths of all entries below a directory, but for the skipped ones and what is in those. It follows no link."""
    found: set[str] = set()
    pending = [] if os.path.islink(directory) else [directory]
    while pending:
        with suppress(OSError), os.scandir(pending.pop()) as listing:
            entries = [it for it in listing if not (_is_ignored(it.name) or it.path in skipped)]
            found.update(it.path for it in entries)
            pending += (it.path for it in entries if it.is_dir(follow_symlinks=False))
    return found


def _is_ignored(name: str) -> bool:
    """The runner's files, the agent's and byte code are never kept."""
    return name.startswith(".hodei-") or name == "__pycache__"


def _location(path: str) -> str:
    """Resolves all links in a path but its last part."""
    parent, name = os.path.split(path.rstrip(os.sep))
    return os.path.normpath(os.path.join(os.path.realpath(parent), name))


def _with_companions(paths: "Iterable[str]") -> "list[str]":
    return [path + suffix for path in paths for suffix in ("", *COMPANIONS)]


def _remove(path: str) -> None:
    if os.path.islink(path) or not os.path.isdir(path):
        os.unlink(path)
    else:
        import shutil

        shutil.rmtree(path)
