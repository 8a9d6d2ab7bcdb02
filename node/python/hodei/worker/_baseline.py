"""On the worker: detects that a file has changed, and undoes appends to a log file."""

import fcntl
import os
import stat
import time
from contextlib import suppress

# Appends can be undone only for files up to this size, because the baseline must keep their content.
MAX_LOG_BYTES = 64 << 10
# The suffix of SQLite's shared-memory index. Changes to that file are ignored, because even a read of the database writes to it.
SQLITE_INDEX = "-shm"
# Seconds. On some file systems, two writes within this time have the same timestamp.
TIMESTAMP_RESOLUTION = 2


class Baseline:
    """A snapshot of a file, link or directory. The entries of a directory are not part of it.

    The constructor raises `OSError` if the path does not exist.
    """

    def __init__(self, path: str, descriptors: "Descriptors") -> None:
        self._path = path
        info = os.lstat(path)
        self.is_directory = stat.S_ISDIR(info.st_mode)
        self._content: bytes | None = None

        if stat.S_ISREG(info.st_mode):
            # Backdate a fresh file, so that a later write changes the timestamp even within the same clock tick.
            if abs(time.time() - info.st_mtime) < TIMESTAMP_RESOLUTION:
                os.utime(path, ns=(info.st_atime_ns, info.st_mtime_ns - 1))
            if info.st_size <= MAX_LOG_BYTES and not descriptors.may_be_open_for_reading(info):
                with suppress(PermissionError), open(path, "rb") as file:
                    self._content = file.read()
        self._info = os.lstat(path)

    def is_unchanged(self) -> bool:
        try:
            info = os.lstat(self._path)
        except OSError:
            return False

        if self.is_directory or self._path.endswith(SQLITE_INDEX):
            return info.st_mode == self._info.st_mode
        return self._is_same_file(info) and (info.st_size, info.st_mtime_ns) == (self._info.st_size, self._info.st_mtime_ns)

    def undo_appends(self) -> bool:
        """Truncates the file to its original content if it was only appended to. Returns whether the file is restored."""
        descriptors = Descriptors()
        try:
            info = os.lstat(self._path)
            if self._content is None or not self._is_same_file(info) or descriptors.may_be_open_for_reading(info):
                return False

            with open(self._path, "r+b") as file:
                if file.read(len(self._content)) != self._content:
                    return False
                file.truncate(len(self._content))
            descriptors.rewind(info, len(self._content))
            os.utime(self._path, ns=(self._info.st_atime_ns, self._info.st_mtime_ns))
        except OSError:
            return False
        return True

    def _is_same_file(self, info: os.stat_result) -> bool:
        return os.path.samestat(info, self._info) and info.st_mode == self._info.st_mode


class Descriptors:
    """The files that this process has open."""

    def __init__(self) -> None:
        # The open descriptors by device and inode, or None if the system cannot list them.
        self._numbers: dict[tuple[int, int], list[int]] | None = None
        with suppress(OSError):
            numbers = os.listdir("/dev/fd")
            self._numbers = {}
            for number in map(int, numbers):
                with suppress(OSError):
                    info = os.fstat(number)
                    self._numbers.setdefault((info.st_dev, info.st_ino), []).append(number)

    def may_be_open_for_reading(self, file: os.stat_result) -> bool:
        """Returns whether this process may have the file open for reading.

        The caller must not open or change such a file. A reader such as a database may have cached the content. Closing any descriptor of
        the file would also release the reader's locks.
        """
        return self._numbers is None or any(fcntl.fcntl(it, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY for it in self._of(file))

    def rewind(self, file: os.stat_result, size: int) -> None:
        """Moves each descriptor of the file back to the offset `size`, if it is beyond that offset.

        Otherwise, the next write to the truncated file would leave a hole.
        """
        for number in self._of(file):
            os.lseek(number, min(os.lseek(number, 0, os.SEEK_CUR), size), os.SEEK_SET)

    def _of(self, file: os.stat_result) -> "list[int]":
        return (self._numbers or {}).get((file.st_dev, file.st_ino), [])


def version(path: str) -> object:
    """Returns a value that changes when the file changes. For a directory, it ignores changes to the entries."""
    try:
        info = os.lstat(path)
    except OSError:
        return None
    if stat.S_ISDIR(info.st_mode):
        return info.st_mode
    return info.st_mode, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns
