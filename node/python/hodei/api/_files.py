"""Tars: the bundles that jobs get, and the downloads of what they return."""

import base64
import io
import itertools
import os
import re
import shutil
import tarfile
import tempfile
import threading
import weakref
from collections.abc import Iterable, Iterator
from datetime import datetime
from http import HTTPStatus
from pathlib import Path
from typing import IO, NamedTuple, cast

from .._errors import ApiError, HodeiError, NotFound
from ._connection import Connection, Json, Retry, cut_short, log
from ._http import Response

BLOCK_SIZE = 1 << 20
# Larger bundles and results are kept on disk.
MAX_MEMORY_BYTES = 16 << 20
# Bytes a second at which a node is assumed to receive, pack and copy an upload.
MIN_STORE_RATE = 5 << 20
# The limits of the files in a submission. Names count as bytes.
MAX_SMALL_FILES = 100
MAX_SMALL_BYTES = 32 << 10
# How often a file is read if it changes meanwhile.
PACKING_TRIES = 5
# What a shell or Git would expand in a pattern.
UNEXPANDED = re.compile(r"^[!~]|(?<!\\)(\$[A-Za-z_{]\w*|\{[^}]*(,|\.\.)[^}]*\})")


def spool(owner: object) -> IO[bytes]:
    """A temporary file that lives as long as its owner."""
    file = tempfile.SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115
    weakref.finalize(owner, file.close).atexit = False
    return file


class Content(NamedTuple):
    """A file as it once was."""

    data: bytes
    mode: int = 0o644
    mtime: int = 0


Entry = tuple[str, bytes | Content | Path]


class Bundle:
    """Files for jobs. A value is the content of a file, or a path to copy."""

    def __init__(self, files: Iterable[Entry]) -> None:
        # Empty until it is uploaded.
        self.digest = ""
        self.size = 0
        # Its files, as long as it has no tar.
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
        """Its files in Base64, if they are small enough to go with a submission."""
        return {name: base64.b64encode(content).decode() for name, content in self._small.items()}

    def upload(self, connection: Connection, patience: float, *, again: bool = False) -> str:
        """Returns its digest. Any thread may call it."""
        with self._uploading:
            if self._small:
                self._pack([])
            if again or not self.digest:
                takes, headers = self.size / MIN_STORE_RATE, {"Content-Length": str(self.size)}
                retry = Retry(connection, patience + takes)
                content = _Upload(self, retry)
                self.digest = str(retry.json("POST", "/bundles", takes=takes, content=content, headers=headers)["digest"])
            return self.digest

    def _pack(self, more: Iterable[Entry]) -> None:
        self._file = spool(self)
        with tarfile.open(fileobj=self._file, mode="w") as tar:
            for name, content in itertools.chain(self._small.items(), more):
                if isinstance(content, Path):
                    _add_path(tar, name, content)
                else:
                    _add_content(tar, name, Content(content) if isinstance(content, bytes) else content)
        self.size, self._small = self._file.tell(), {}

    def __iter__(self) -> Iterator[bytes]:
        self._file.seek(0)
        return iter(lambda: self._file.read(BLOCK_SIZE), b"")


class _Upload:
    """The blocks of a bundle, for each try. Only a try that gets further than those before it extends the deadline."""

    def __init__(self, blocks: Iterable[bytes], retry: Retry) -> None:
        self._blocks = blocks
        self._retry = retry
        self._most_sent = 0

    def __iter__(self) -> Iterator[bytes]:
        for sent, block in enumerate(self._blocks):
            if sent > self._most_sent:
                self._most_sent = sent
                self._retry.outlast_gap()
            yield block


def _add_content(tar: tarfile.TarFile, name: str, content: Content) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content.data)
    entry.mode = content.mode
    entry.mtime = content.mtime
    tar.addfile(entry, io.BytesIO(content.data))


def _add_path(tar: tarfile.TarFile, name: str, path: Path) -> None:
    """Packs a file again if it changes while it is read."""
    out, start = cast("IO[bytes]", tar.fileobj), tar.offset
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
    # Hard links become copies.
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


def warn_of_unexpanded(patterns: Iterable[object]) -> None:
    for pattern in patterns:
        if isinstance(pattern, str) and (found := UNEXPANDED.search(pattern)):
            log.warning("hodei: in the pattern %r, %r stands for itself", pattern, found[0])


class _Body(io.RawIOBase):
    """The body of a response as a file. The reader of a whole tar stops at its end marker, and never gets to the end."""

    def __init__(self, response: Response) -> None:
        self._blocks = response.blocks()
        self._rest = memoryview(b"")

    def read(self, size: int = -1) -> bytes:
        self._rest = self._rest or memoryview(next(self._blocks, b""))
        if not self._rest:
            raise cut_short()
        part, self._rest = self._rest[:size], self._rest[size:]
        return bytes(part)


def download(connection: Connection, path: str, params: Json, to: Path) -> list[Path]:
    """Unpacks a tar of files. If files are lost or missing, it unpacks the others and then raises."""
    missing: ApiError | None = None
    try:
        page = _check_kinds(connection, path, params, to)
    except ApiError as error:
        if error.code != "unknown_bundle":
            raise
        page, missing = _check_kinds(connection, path, {**params, "partial": True}, to), error
    if page.get("incomplete") and not missing:
        missing = NotFound(f"the files in {to} are incomplete: {page['incomplete']} jobs or tasks did not succeed", code="incomplete")
    files = _download(connection, f"{path}/download", {**params, "partial": True} if missing else params, to)
    for link in (file for file in files if file.is_symlink() and not file.exists()):
        log.warning("hodei: %s is a link whose target was not kept", link)
    if missing and page.get("attempt"):
        log.warning("hodei: these are the files of attempt %s", page["attempt"])
    if missing:
        raise missing
    if page.get("unsuccessful"):
        log.warning("hodei: these are the files of work that did not succeed")
    return files


def _check_kinds(connection: Connection, path: str, params: Json, to: Path) -> Json:
    """Refuses to replace a file, a link or a directory by another kind of these. Returns the last page of the list."""
    cursor: Json | None = {}
    files: list[Json] = []
    while cursor is not None:
        page = Retry(connection).json("GET", path, params={**params, **cursor, "limit": 1000})
        for file in page["items"]:
            relative = Path(file["path"])
            for name, kind in [*((parent, "directory") for parent in relative.parents[-2::-1]), (relative, file["kind"])]:
                there = "link" if (to / name).is_symlink() else "directory" if (to / name).is_dir() else "file"
                if there != kind and os.path.lexists(to / name):
                    raise FileExistsError(f"{to / name} is a {there}, and a {kind} of that name would replace it; nothing was written")
        files += page["items"]
        cursor = {"cursor": page["next_cursor"]} if page["next_cursor"] else None
    # An id begins with the time of its submission.
    _check_edits(files, to, int(path.split("_")[-1].replace("-", "")[:12], 16) / 1000)
    return page


def _check_edits(files: list[Json], to: Path, submitted: float) -> None:
    """A link may have brought a file that was sent to the job, and has been edited here since."""
    links = {Path(os.path.normpath(Path(file["path"]).parent / file["target"])): Path(file["path"]) for file in files if file["target"]}
    brought = {target for target, link in links.items() if target.parts[:1] != link.parts[:1]}
    for file in files:
        path = Path(file["path"])
        if file["kind"] == "file" and brought.intersection([path, *path.parents[:-1]]) and (to / path).exists():
            found, packed = (to / path).stat(), datetime.fromisoformat((file["modified_at"] or "1970-01-01T00:00:00")[:19] + "+00:00")
            later_by = found.st_mtime - packed.timestamp()
            is_same = found.st_size == file["size"] and 0 <= later_by < 1
            if not is_same and (later_by > 0 or found.st_mtime > submitted):
                raise FileExistsError(f"{to / path} has changed here, and a link brings another; nothing was written")


def _download(connection: Connection, path: str, params: Json, to: Path) -> list[Path]:
    """If the connection breaks, it starts again on another node."""
    retry, most = Retry(connection), 0
    while True:
        with retry:
            response = retry.send("GET", path, params=params)
            files = []
            with tarfile.open(fileobj=_Body(response), mode="r|", bufsize=1 << 16) as tar:
                for entry in tar:
                    target = _unpack(tar, entry, to)
                    files += [] if entry.isdir() else [target]
                    if len(files) > most:
                        most = len(files)
                        retry.note_progress()
            return files


def _unpack(tar: tarfile.TarFile, entry: tarfile.TarInfo, to: Path) -> Path:
    """Never writes through a link below `to`."""
    relative = Path(entry.name)
    if relative.anchor or ".." in relative.parts:
        raise HodeiError(f"{entry.name!r} would be written outside of {to}")
    to.mkdir(parents=True, exist_ok=True)
    directory = to
    for name in relative.parts if entry.isdir() else relative.parts[:-1]:
        directory /= name
        if directory.is_symlink():
            raise FileExistsError(f"{directory} is a link, and a directory of that name would replace it")
        directory.mkdir(exist_ok=True)
    if entry.isdir():
        return directory
    partial = directory / f".hodei-{os.urandom(8).hex()}"
    try:
        if entry.issym():
            partial.symlink_to(entry.linkname)
        elif content := tar.extractfile(entry):
            with partial.open("xb") as file:
                shutil.copyfileobj(content, file, BLOCK_SIZE)
            partial.chmod(entry.mode & 0o777)
            os.utime(partial, (entry.mtime, entry.mtime))
        return partial.replace(to / relative)
    finally:
        partial.unlink(missing_ok=True)


def download_file(connection: Connection, job: str, path: str, into: IO[bytes], *, inputs: bool = False) -> None:
    """Writes one file of a job. If the connection breaks, it resumes on another node."""
    retry, params = Retry(connection, connection.outage), {"path": path, "inputs": inputs}
    etag = ""
    while True:
        with retry:
            # The answer to a range states the size of the file, whatever a proxy does.
            headers = {"Range": f"bytes={into.tell()}-", **({"If-Range": etag} if etag else {})}
            try:
                response = retry.send("GET", f"/jobs/{job}/files/download", params=params, headers=headers, quiet=True)
            except ApiError as error:
                if error.field == "Range":
                    return
                raise
            if response.status != HTTPStatus.PARTIAL_CONTENT:
                into.seek(0)
                into.truncate()
            etag = response.headers.get("etag", "")
            for block in response.blocks():
                into.write(block)
                retry.note_progress()
            if into.tell() < int(response.headers.get("content-range", "/0").rpartition("/")[2]):
                raise cut_short()
            return
