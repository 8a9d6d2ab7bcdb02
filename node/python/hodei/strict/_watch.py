"""Reports changed directory entries through Linux's inotify. Checking every file instead would slow down each call."""

import functools
import itertools
import os
import struct
import sys
import threading
from collections import deque
from collections.abc import Collection
from contextlib import suppress

# The mask of IN_MODIFY, IN_MOVED_FROM, IN_MOVED_TO, IN_CREATE, IN_DELETE, IN_DELETE_SELF and IN_MOVE_SELF.
EVENTS = 0xFC2
MAX_EVENTS = 4096
# The header of an inotify event: the watch descriptor, the event mask, a cookie, and the length of the name that follows.
HEADER = struct.Struct("iIII")
# The limit leaves inotify watches for the user's other programs.
MAX_DIRECTORIES = 2000


class Watcher:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._changes = 0
        self._descriptor = -1
        self._directories: dict[int, str] = {}
        self._paths: deque[str] = deque(maxlen=MAX_EVENTS)
        if sys.platform == "linux":
            with suppress(ImportError, OSError, AttributeError):
                import ctypes

                self._libc = ctypes.CDLL(None)
                self._descriptor = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)

    def watch(self, directories: Collection[str]) -> bool:
        """Starts watching these resolved directories, and returns whether all of them could be watched."""
        if self._descriptor < 0 or len(directories) > MAX_DIRECTORIES:
            return False
        with self._lock:
            added = {self._libc.inotify_add_watch(self._descriptor, os.fsencode(it), EVENTS): it for it in directories if os.path.isdir(it)}
            self._directories |= added
        return -1 not in added

    def changes(self, since: int) -> tuple[int, set[str] | None]:
        """Returns the current count of changes, and the paths that have changed recently.

        `since` is the count that an earlier call returned. If the changed paths are unknown, for example because events were lost, None
        takes their place.
        """
        with self._lock:
            with suppress(BlockingIOError):
                while self._descriptor >= 0:
                    self._record_paths(os.read(self._descriptor, 1 << 16))

            paths = set(itertools.islice(reversed(self._paths), self._changes - since))
            return self._changes, None if "" in paths or self._changes - since > MAX_EVENTS else paths

    def _record_paths(self, events: bytes) -> None:
        """Records the path of each event. An event without a name, such as a queue overflow, is recorded as an empty path."""
        at = 0
        while at < len(events):
            watch, _, _, size = HEADER.unpack_from(events, at)
            at += HEADER.size + size
            name = os.fsdecode(events[at - size : at].rstrip(b"\0"))
            self._paths.append(name and os.path.join(self._directories[watch], name))
            self._changes += 1


@functools.cache
def watcher(_pid: int) -> Watcher:
    """Returns the watcher of the process `_pid`.

    All executors of a process share one watcher, because closing a watcher takes milliseconds. A forked child needs its own watcher, or it
    would consume its parent's events.
    """
    return Watcher()
