"""Bundles: the tar archives of input files that are uploaded for jobs."""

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
from ._connection import Connection, Json, Retry, log, truncated_response
from ._http import Response

BLOCK_SIZE = 1 << 20
# Bundles and results above this size are kept on disk instead of in memory.
MAX_MEMORY_BYTES = 16 << 20
# The slowest expected rate at which a node stores an upload, in bytes per second. It determines the upload's timeout.
MIN_STORE_RATE = 5 << 20
# The limits on the files that are inlined in a submission. File names count towards the size.
MAX_SMALL_FILES = 100
MAX_SMALL_BYTES = 32 << 10
# How many times to read a file that keeps changing while it is packed.
PACKING_TRIES = 5
# Matches the syntax that a shell or Git would expand, but that an output pattern takes literally.
UNEXPANDED = re.compile(r"^[!~]|(?<!\\)(\$[A-Za-z_{]\w*|\{[^}]*(,|\.\.)[^}]*\})")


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

    A few small files stay in memory, so that a submission can inline them. Anything more is packed into a tar archive at once.
    """

    def __init__(self, files: Iterable[Entry]) -> None:
        # The digest that the cluster has given the bundle. It is empty before the upload.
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
        """Uploads the bundle unless that has been done, and returns its digest. `again` forces an upload. This method is thread-safe."""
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
    """The request body of an upload, which each attempt iterates anew. An attempt that gets further than any before extends the timeout."""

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


def warn_of_unexpanded(patterns: Iterable[object]) -> None:
    for pattern in patterns:
        if isinstance(pattern, str) and (found := UNEXPANDED.search(pattern)):
            log.warning("hodei: in the pattern %r, %r stands for itself", pattern, found[0])


class _Body(io.RawIOBase):
    """A response body as a file for tarfile. tarfile stops at the archive's end marker, so reaching the end means truncation."""

    def __init__(self, response: Response) -> None:
        self._blocks = response.blocks()
        self._rest = memoryview(b"")

    def read(self, size: int = -1) -> bytes:
        self._rest = self._rest or memoryview(next(self._blocks, b""))
        if not self._rest:
            raise truncated_response()
        part = self._rest[:size]
        self._rest = self._rest[size:]
        return bytes(part)


def download(connection: Connection, path: str, params: Json, to: Path) -> list[Path]:
    """Downloads files into `to`, and returns their paths. If some are lost or missing, downloads the others and then raises an error."""
    missing: ApiError | None = None
    try:
        page = _check_conflicts(connection, path, params, to)
    except ApiError as error:
        if error.code != "unknown_bundle":
            raise
        # Some files are lost. List the remaining ones.
        page = _check_conflicts(connection, path, {**params, "partial": True}, to)
        missing = error
    if page.get("incomplete") and not missing:
        missing = NotFound(f"the files in {to} are incomplete: {page['incomplete']} jobs or tasks did not succeed", code="incomplete")

    files = _download(connection, f"{path}/download", {**params, "partial": True} if missing else params, to)

    for file in files:
        if file.is_symlink() and not file.exists():
            log.warning("hodei: %s is a link whose target was not kept", file)
    if missing and page.get("attempt"):
        log.warning("hodei: these are the files of attempt %s", page["attempt"])
    if missing:
        raise missing
    if page.get("unsuccessful"):
        log.warning("hodei: these are the files of work that did not succeed")
    return files


def _check_conflicts(connection: Connection, path: str, params: Json, to: Path) -> Json:
    """Lists the files to download, and raises an error if one would destroy something in `to`. Returns the last page of the list."""
    cursor: Json | None = {}
    files: list[Json] = []
    while cursor is not None:
        page = Retry(connection).json("GET", path, params={**params, **cursor, "limit": 1000})
        for file in page["items"]:
            relative = Path(file["path"])
            for parent in relative.parents[-2::-1]:
                _check_kind(to / parent, "directory")
            _check_kind(to / relative, file["kind"])
        files += page["items"]
        cursor = {"cursor": page["next_cursor"]} if page["next_cursor"] else None

    # The path contains the id of the job or pipeline, whose first 12 hex digits are the submission time in milliseconds.
    _check_edits(files, to, int(path.split("_")[-1].replace("-", "")[:12], 16) / 1000)
    return page


def _check_kind(path: Path, kind: str) -> None:
    """Raises an error if `path` exists and is not of this kind: "file", "link" or "directory"."""
    existing = "link" if path.is_symlink() else "directory" if path.is_dir() else "file"
    if existing != kind and os.path.lexists(path):
        raise FileExistsError(f"{path} is a {existing}, and a {kind} of that name would replace it; nothing was written")


def _check_edits(files: list[Json], to: Path, submitted: float) -> None:
    """Raises an error if the download would overwrite a local edit.

    An output that is a link brings its target along. That target may be an input of the job, which the user has edited since.
    """
    links = {Path(os.path.normpath(Path(file["path"]).parent / file["target"])): Path(file["path"]) for file in files if file["target"]}
    brought = {target for target, link in links.items() if target.parts[:1] != link.parts[:1]}

    for file in files:
        path = Path(file["path"])
        if file["kind"] == "file" and brought.intersection([path, *path.parents[:-1]]) and (to / path).exists():
            found = (to / path).stat()
            packed = datetime.fromisoformat((file["modified_at"] or "1970-01-01T00:00:00")[:19] + "+00:00")
            later_by = found.st_mtime - packed.timestamp()
            is_same = found.st_size == file["size"] and 0 <= later_by < 1
            if not is_same and (later_by > 0 or found.st_mtime > submitted):
                raise FileExistsError(f"{to / path} has changed here, and a link brings another; nothing was written")


def _download(connection: Connection, path: str, params: Json, to: Path) -> list[Path]:
    """Downloads an archive, and unpacks it into `to`. If the connection breaks, restarts on another node."""
    retry = Retry(connection)
    most_files = 0
    while True:
        with retry:
            response = retry.send("GET", path, params=params)
            files = []
            with tarfile.open(fileobj=_Body(response), mode="r|", bufsize=1 << 16) as tar:
                for entry in tar:
                    target = _unpack(tar, entry, to)
                    if not entry.isdir():
                        files.append(target)

                    # Only an attempt that gets further than the earlier ones restarts the timeout.
                    if len(files) > most_files:
                        most_files = len(files)
                        retry.note_progress()
            return files


def _unpack(tar: tarfile.TarFile, entry: tarfile.TarInfo, to: Path) -> Path:
    """Writes one entry of an archive below `to`, without following links, and returns its path."""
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

    # Write under a temporary name, so that an interrupted download leaves no partial file.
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
    """Downloads one file of a job into `into`. If the connection breaks, resumes on another node."""
    retry = Retry(connection, connection.outage)
    params = {"path": path, "inputs": inputs}
    etag = ""
    while True:
        with retry:
            # Always request a range, because the response then states the file's size even if a proxy drops `Content-Length`.
            headers = {"Range": f"bytes={into.tell()}-", **({"If-Range": etag} if etag else {})}
            try:
                response = retry.send("GET", f"/jobs/{job}/files/download", params=params, headers=headers, quiet=True)
            except ApiError as error:
                # The range starts at the end of the file, so nothing is left to download.
                if error.field == "Range":
                    return
                raise

            # The response has the whole file, so discard what earlier attempts wrote.
            if response.status != HTTPStatus.PARTIAL_CONTENT:
                into.seek(0)
                into.truncate()
            etag = response.headers.get("etag", "")

            for block in response.blocks():
                into.write(block)
                retry.note_progress()
            if into.tell() < int(response.headers.get("content-range", "/0").rpartition("/")[2]):
                raise truncated_response()
            return
