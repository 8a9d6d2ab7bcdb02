"""Bundles: the tar archives of input files that are uploaded for jobs."""

import base64
import io
import itertools
import tarfile
import tempfile
import threading
import weakref
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, NamedTuple, cast

from .._errors import HodeiError
from ._connection import Connection, Retry, log

BLOCK_SIZE = 1 << 20
# Bundles and results above this size are kept on disk instead of in memory.
MAX_MEMORY_BYTES = 16 << 20
# The slowest rate at which a node is expected to store an upload, in bytes per second. The upload's timeout is computed from it.
MIN_STORE_RATE = 5 << 20
# The limits on the files that are inlined in a submission. File names count towards the size.
MAX_SMALL_FILES = 100
MAX_SMALL_BYTES = 32 << 10
# How many times to read a file that keeps changing while it is packed.
PACKING_TRIES = 5


def spool(owner: object) -> IO[bytes]:
    """Returns a temporary file that is closed when `owner` is garbage-collected."""
    file = tempfile.SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115
    weakref.finalize(owner, file.close).atexit = False
    return file


class Content(NamedTuple):
    """A snapshot of a file's data and metadata."""

    data: bytes
    mode: int = 0o644
    mtime: int = 0


Entry = tuple[str, bytes | Content | Path]


class Bundle:
    """The input files of a job. Each entry has a name, and either the file's content or a path to copy.

    If there are only a few small files, they stay in memory, so that a submission can inline them. Otherwise, the constructor packs the
    files into a tar archive.
    """

    def __init__(self, files: Iterable[Entry]) -> None:
        # The digest that the cluster has given the bundle, or an empty string before the upload.
        self.digest = ""
        self.size = 0
        # The files by name while the bundle is small enough to inline. Packing moves them into the archive.
        self._small: dict[str, bytes] = {}
        self._uploading = threading.Lock()

        rest = iter(files)
        for name, content in rest:
            self.size += len(name.encode(errors="replace")) + (len(content) if isinstance(content, bytes) else 0)
            if not isinstance(content, bytes) or self.size > MAX_SMALL_BYTES or len(self._small) == MAX_SMALL_FILES:
                self._pack(itertools.chain([(name, content)], rest))
                return
            self._small[name] = content

        if not self._small:
            self._pack([])

    def for_submission(self) -> dict[str, str]:
        """Returns the files in Base64 for inlining in a submission, or an empty dict if the bundle is packed."""
        return {name: base64.b64encode(content).decode() for name, content in self._small.items()}

    def upload(self, connection: Connection, timeout: float, *, again: bool = False) -> str:
        """Uploads the bundle, and returns its digest. Skips a repeated upload unless `again` is set. This method is thread-safe."""
        with self._uploading:
            if self._small:
                self._pack([])
            if again or not self.digest:
                busy_time = self.size / MIN_STORE_RATE
                headers = {"Content-Length": str(self.size)}
                retry = Retry(connection, timeout + busy_time)
                content = _Upload(self, retry)
                self.digest = str(retry.json("POST", "/bundles", busy_time=busy_time, content=content, headers=headers)["digest"])
            return self.digest

    def _pack(self, more: Iterable[Entry]) -> None:
        self._file = spool(self)
        with tarfile.open(fileobj=self._file, mode="w") as tar:
            for name, content in itertools.chain(self._small.items(), more):
                if isinstance(content, Path):
                    _add_path(tar, name, content)
                else:
                    _add_content(tar, name, Content(content) if isinstance(content, bytes) else content)
        self.size = self._file.tell()
        self._small = {}

    def __iter__(self) -> Iterator[bytes]:
        self._file.seek(0)
        return iter(lambda: self._file.read(BLOCK_SIZE), b"")


class _Upload:
    """The request body of an upload. Each attempt iterates over it from the start.

    If an attempt sends more than all earlier attempts, the upload's timeout is extended.
    """

    def __init__(self, blocks: Iterable[bytes], retry: Retry) -> None:
        self._blocks = blocks
        self._retry = retry
        self._most_sent = 0

    def __iter__(self) -> Iterator[bytes]:
        for sent, block in enumerate(self._blocks):
            if sent > self._most_sent:
                self._most_sent = sent
                self._retry.extend_for_outage()
            yield block


def _add_content(tar: tarfile.TarFile, name: str, content: Content) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content.data)
    entry.mode = content.mode
    entry.mtime = content.mtime
    tar.addfile(entry, io.BytesIO(content.data))


def _add_path(tar: tarfile.TarFile, name: str, path: Path) -> None:
    """Adds a file to the archive. If the file changes while it is read, discards the copy and reads it again."""
    out = cast("IO[bytes]", tar.fileobj)
    start = tar.offset
    for _ in range(PACKING_TRIES):
        before = _version(path)
        try:
            _add_entry(tar, name, path)
        except OSError:
            if _version(path) == before:
                raise
        if path.is_dir() or _version(path) == before:
            return

        out.truncate(out.seek(start))
        tar.offset = start
    raise HodeiError(f"send: {path} changed while it was packed")


def _version(path: Path) -> tuple[int, int]:
    found = path.lstat()
    return found.st_size, found.st_mtime_ns


def _add_entry(tar: tarfile.TarFile, name: str, path: Path) -> None:
    # Forgetting the inodes makes tarfile store hard links as copies.
    tar.inodes.clear()  # type: ignore[attr-defined]
    entry = tar.gettarinfo(path, name)
    if not entry or entry.isdev():
        log.warning("hodei: %s is not sent: it is a socket, a FIFO or a device", path)
        return

    entry.mtime = int(entry.mtime)
    if entry.isreg():
        with path.open("rb") as file:
            tar.addfile(entry, file)
    else:
        tar.addfile(entry)
