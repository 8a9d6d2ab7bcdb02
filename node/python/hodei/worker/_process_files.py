"""On the worker: the files that imports and the initializer create. Neither runs twice, so their files last as long as the warm process.

The agent resets the working directory between tasks, and can keep only entries at its top. So files in subdirectories wait in `STASH`.
"""

import os
import stat
import sys
import threading
import time
from contextlib import suppress

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    # The paths of each directory's entries.
    Tree = dict[str, set[str]]

STASH = ".warm-process-files"
# SQLite creates these beside an open database when it first needs them.
COMPANIONS = ("-wal", "-shm", "-journal")
# Seconds. Two changes within this time may have the same timestamp.
TIMESTAMP_RESOLUTION = 0.02


class ProcessFiles:
    def __init__(self, directory: str) -> None:
        self._directory = os.path.abspath(directory)
        self._stash = os.path.join(self._directory, STASH)
        self._paths: set[str] = set()
        # Each file in the stash is named by its index in this list.
        self._stashed: list[str] = []
        # The entries of each directory, with the time of its last change.
        self._listings: dict[str, tuple[float, tuple[set[str], set[str]]]] = {}
        # For each thread that is importing: the lock of its outermost import, and the files before that.
        self._imports: dict[int, tuple[object, Tree]] = {}
        self._watch_imports()

    def scan(self) -> "Tree":
        """Lists the working directory and all below it, but enters none of the process's own directories."""
        tree: Tree = {}
        pending = [self._directory]
        while pending:
            directory = pending.pop()
            with suppress(OSError):
                tree[directory], subdirectories = self._list(directory)
                pending += subdirectories - self._paths

        for gone in self._listings.copy().keys() - tree.keys():
            self._listings.pop(gone, None)
        return tree

    def keep_new(self, before: "Tree") -> None:
        """Keeps what has been added since that scan."""
        for directory, entries in self.scan().items():
            # The listing of an unchanged directory is the same object.
            if (earlier := before.get(directory, entries)) is not entries:
                self._paths |= entries - earlier

    def end_task(self) -> "set[str]":
        """Fills the stash, and returns the names that the agent must keep."""
        paths = self._paths | {path + suffix for path in self._paths for suffix in COMPANIONS}
        existing = set(filter(os.path.lexists, paths))
        at_top = {path for path in existing if os.path.dirname(path) == self._directory}

        self._stashed = sorted(existing - at_top)
        if self._stashed:
            os.mkdir(self._stash)
            at_top.add(self._stash)
        for index, path in enumerate(self._stashed):
            os.rename(path, os.path.join(self._stash, str(index)))
        return set(map(os.path.basename, at_top))

    def begin_task(self) -> None:
        """Empties the stash. A file stays there if a call had created its directory, or if an input has taken its place."""
        for index, path in enumerate(self._stashed):
            if not os.path.lexists(path):
                with suppress(OSError):
                    os.rename(os.path.join(self._stash, str(index)), path)

        if self._stashed:
            with suppress(OSError):
                os.rmdir(self._stash)

    def _list(self, directory: str) -> "tuple[set[str], set[str]]":
        """All entries, and the subdirectories among them. The runner's files, the agent's and byte code do not count."""
        changed_at = os.stat(directory).st_ctime
        cached = self._listings.get(directory)
        if cached and cached[0] == changed_at:
            return cached[1]

        is_settled = time.time() - changed_at > TIMESTAMP_RESOLUTION
        entries = [it for it in os.scandir(directory) if not it.name.startswith(".hodei-") and it.name != "__pycache__"]
        listing = {it.path for it in entries}, {it.path for it in entries if it.is_dir(follow_symlinks=False)}
        if is_settled:
            self._listings[directory] = changed_at, listing
        return listing

    def _watch_imports(self) -> None:
        # Each import holds such a lock. A wrapper around the import itself would appear in tracebacks and warnings.
        kind: Any = getattr(sys.modules.get("_frozen_importlib"), "_ModuleLockManager", None)
        # The class is private to CPython. Without it, the files of an import last only for their task.
        if not (hasattr(kind, "__enter__") and hasattr(kind, "__exit__")):
            return

        acquire = kind.__enter__
        release = kind.__exit__

        def acquire_and_begin(lock: object) -> None:
            acquire(lock)
            self._begin_import(lock)

        def release_and_end(lock: object, *error: object) -> None:
            release(lock, *error)
            self._end_import(lock)

        kind.__enter__ = acquire_and_begin
        kind.__exit__ = release_and_end

    def _begin_import(self, lock: object) -> None:
        if threading.get_ident() not in self._imports:
            self._imports[threading.get_ident()] = lock, self.scan()

    def _end_import(self, lock: object) -> None:
        outermost, before = self._imports.get(threading.get_ident(), (None, {}))
        if outermost is lock:
            del self._imports[threading.get_ident()]
            self.keep_new(before)


def version(path: str) -> object:
    """A value that changes with the file, but not with the entries of a directory."""
    try:
        info = os.lstat(path)
    except OSError:
        return None
    if stat.S_ISDIR(info.st_mode):
        return info.st_mode
    return info.st_mode, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns
