"""On the worker: keeps the files that imports and the initializer create, from one task to the next.

The agent resets the working directory between the tasks of a warm process. But the process runs its imports and its initializer only once,
so their files must survive the reset.

An *entry* is a file, link or directory below the working directory. A *load* is an import, or the unpickling of the user's function. Two
kinds of entries are kept:

- A *fixed* entry was created by a load. Each task finds it as the load left it. After a task, the calls' new files in a fixed directory are
  removed, and their appends to a fixed file are undone. Any other change makes the process exit.
- A *shared* entry was created by the initializer. It keeps everything that calls write to it. If the initializer creates an entry inside a
  sent directory, that entry is fixed instead.

An audit hook records the entries that each load creates. It misses those that native code, other threads or subprocesses create for the
load. Before the first call, a scan of the directory finds these entries. After that, such an entry could also belong to a call. So the
process exits if one appears in a directory that the load has created, or after the load has started a subprocess.

The agent can keep only entries at the top of the working directory. Entries inside sent directories are therefore moved to `STASH` between
tasks.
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
    """The working directory cannot be reset, so the next task needs a new process. The message is shown to the user."""


class _Load:
    """A load in progress: either an import, including its nested imports, or the unpickling of a function."""

    def __init__(self) -> None:
        # The paths that the load has tried to create.
        self.paths: set[str] = set()
        # The entries that existed when the load first started a subprocess.
        self.before_program: set[str] | None = None


class ProcessFiles:
    """Tracks the files that this process creates from now on. `directory` must contain only the job's inputs at this point."""

    def __init__(self, directory: str) -> None:
        self._directory = os.path.realpath(directory)
        self._stash = os.path.join(self._directory, STASH)
        self._inputs = _scan(self._directory)
        self._fixed: dict[str, Baseline] = {}
        self._shared: set[str] = set()
        # Each entry in the stash is named by its index in this list.
        self._stashed: list[str] = []

        # The load that each thread is running, by thread id. An import is added only when it creates a file or starts a subprocess.
        self._loads: dict[int, _Load] = {}
        self._has_called = False
        # The paths that the main thread created outside any load, before the first call. Unpickling an argument may create such a path.
        self._not_loaded: set[str] = set()
        self._unknown_origin: set[str] = set()
        self._input_versions: dict[str, object] = {}
        self._add_audit_hook()

    @contextmanager
    def loading_function(self) -> "Iterator[None]":
        """Treats the files that this thread creates in the block like those of an import."""
        self._loads.setdefault(threading.get_ident(), _Load())
        try:
            yield
        finally:
            self._end_load()

    def end_loading(self) -> None:
        """Scans for the entries that the audit hook has missed, and makes them fixed. Does nothing after the first call."""
        if self._has_called:
            return

        self._end_load()
        self._mark_fixed(self._new_entries(skipped=self._not_loaded))

    def begin_calls(self) -> None:
        self.end_loading()
        self._has_called = True

    def begin_initializer(self) -> None:
        self._input_versions = {path: version(path) for path in self._inputs}

    def end_initializer(self) -> "list[str]":
        """Keeps the entries that the initializer has created or written to. Returns the inputs that it has changed."""
        self._end_load()
        written = {path for path, baseline in self._fixed.items() if self._has_new_companion(path) or not baseline.is_unchanged()}
        # If the initializer has written to a fixed entry, forget the entry, so that the scan below finds it as new. For a SQLite database,
        # also forget its companion files.
        databases = {path.removesuffix(WRITE_AHEAD_LOG) for path in written}
        for path in _with_companions(databases):
            self._fixed.pop(path, None)

        new = self._new_entries()
        in_sent_directories = set(filter(self._is_in_sent_directory, new))
        self._shared = set(filter(self._has_lasting_parent, new - in_sent_directories))
        self._mark_fixed(in_sent_directories)

        versions, self._input_versions = self._input_versions, {}
        return [self._relative(path) for path, before in versions.items() if version(path) != before]

    def end_task(self) -> "set[str]":
        """Undoes the calls' changes to the fixed entries, and fills the stash. Returns the names that the agent must keep."""
        if self._loads:
            raise CannotReset(UNFINISHED)
        if self._unknown_origin:
            raise CannotReset(UNKNOWN_ORIGIN.format(self._relative(min(self._unknown_origin))))

        for path, baseline in self._fixed.items():
            if self._has_new_companion(path) or not (baseline.is_unchanged() or baseline.undo_appends()):
                raise CannotReset(CHANGED.format(self._relative(path)))

        kept = {*self._fixed, *filter(os.path.lexists, _with_companions(self._shared))}
        for directory in (path for path, baseline in self._fixed.items() if baseline.is_directory):
            for path in {os.path.join(directory, name) for name in os.listdir(directory)} - kept:
                _remove(path)
        return self._fill_stash({path for path in kept if os.path.dirname(path) not in self._fixed})

    def begin_task(self) -> None:
        """Moves the stashed entries back. An entry stays in the stash if an input now has its path."""
        for index, path in enumerate(self._stashed):
            if not os.path.lexists(path):
                with suppress(OSError):
                    os.rename(os.path.join(self._stash, str(index)), path)

        if self._stashed:
            with suppress(OSError):
                os.rmdir(self._stash)

    def _has_new_companion(self, path: str) -> bool:
        """Returns whether a fixed SQLite database has gained a write-ahead log.

        The log may hold rows that a call has written. Deleting the log would not undo them, because an open connection would still read it.
        """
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

        # The hook is a plain function for speed: Python calls it for every audit event, and a bound method costs an extra lookup.
        def audit(event: str, arguments: "tuple[Any, ...]") -> None:
            if event not in events:
                return
            # Ignore invalid arguments here. The audited operation raises its own error for them.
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
        """Attributes a path that is about to be created to the current load. The event precedes the operation, which may still fail."""
        if self._has_called and threading.get_ident() not in self._loads and not outermost_import():
            return

        name = os.fsdecode(arguments[FILE_EVENTS[event]])
        if event == "sqlite3.connect" and name.startswith("file:"):
            name = name.removeprefix("file:").partition("?")[0]
        path = os.path.realpath(name) if event in ("open", "sqlite3.connect") else _location(name)
        if not self._is_inside(path) or any(map(_is_ignored, self._relative(path).split(os.sep))):
            return

        if not (load := self._current_load()):
            # Only the main thread's files are known not to belong to a load. Another thread may be creating the file for an import.
            if threading.current_thread() is threading.main_thread():
                self._not_loaded.add(path)
        elif event in ("os.rename", "os.link"):
            self._note_move(load, _location(os.fsdecode(arguments[0])), path)
        else:
            paths = _with_companions([path]) if event == "sqlite3.connect" else [path]
            load.paths.update(filter(self._is_free_of_call_data, paths))

    def _note_move(self, load: _Load, source: str, target: str) -> None:
        """Records a rename or a hard link during a load.

        The target belongs to the load only if the load created the source, or if the source is outside the working directory.
        """
        if not self._is_free_of_call_data(target):
            return

        for path in (source, *_scan(source)):
            if path in load.paths or not self._is_inside(path):
                load.paths.add(target + path.removeprefix(source))

    def _is_free_of_call_data(self, path: str) -> bool:
        """Returns whether the path holds no data of a call: it does not exist, or it is an unchanged fixed entry."""
        return not os.path.lexists(path) or (path in self._fixed and self._fixed[path].is_unchanged())

    def _current_load(self) -> "_Load | None":
        """Returns this thread's load, and starts one if the thread is importing."""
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
        self._mark_fixed(load.paths)
        del self._loads[threading.get_ident()]

    def _appeared_during(self, load: _Load) -> "set[str]":
        """Returns the new entries that the load may have created without the audit hook seeing it."""
        if load.before_program is not None:
            return _scan(self._directory, self._shared) - load.before_program

        created = load.paths - self._fixed.keys()
        return {entry for path in created if os.path.dirname(path) not in created for entry in _scan(path)}

    def _mark_fixed(self, paths: "set[str]") -> None:
        """Records the current state of each path as a fixed entry.

        A path is skipped if it does not exist, or if its directory is neither an input nor fixed.
        """
        if not paths:
            return

        descriptors = Descriptors()
        # Sorting puts each directory before its entries, which `_has_lasting_parent` relies on.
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
        return os.path.join(self._directory, self._relative(path).partition(os.sep)[0]) in self._inputs

    def _is_inside(self, path: str) -> bool:
        return path.startswith(self._directory + os.sep)

    def _relative(self, path: str) -> str:
        return path.removeprefix(self._directory + os.sep)


def _scan(directory: str, skipped: "Container[str]" = ()) -> "set[str]":
    """Returns the paths of all entries below a directory, except the skipped ones and their contents. Does not follow links."""
    found: set[str] = set()
    pending = [] if os.path.islink(directory) else [directory]
    while pending:
        with suppress(OSError), os.scandir(pending.pop()) as listing:
            entries = [it for it in listing if not (_is_ignored(it.name) or it.path in skipped)]
            found.update(it.path for it in entries)
            pending += (it.path for it in entries if it.is_dir(follow_symlinks=False))
    return found


def _is_ignored(name: str) -> bool:
    """Returns whether an entry belongs to the runner or the agent, or is cached byte code. Such entries are never kept."""
    return name.startswith(".hodei-") or name == "__pycache__"


def _location(path: str) -> str:
    """Resolves all symbolic links in a path except its last component."""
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
