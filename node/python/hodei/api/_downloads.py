"""Downloads the files of jobs and pipelines, without destroying anything in the target directory."""

import io
import os
import shutil
import tarfile
from collections.abc import Collection
from datetime import datetime
from http import HTTPStatus
from pathlib import Path
from typing import IO

from .._errors import ApiError, HodeiError, NotFound
from ._bundles import BLOCK_SIZE
from ._connection import Connection, Json, Retry, log, truncated_response
from ._http import Response


class _Body(io.RawIOBase):
    """Presents a response body as a file for tarfile.

    tarfile stops reading at the archive's end marker. If it reads to the end of the body instead, the response was truncated.
    """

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
    """Downloads files into `to`, and returns their paths.

    If some files are lost or missing, this downloads the others first, and then raises an error.
    """
    # The error to raise after the download, if the files are incomplete.
    incomplete_error: ApiError | None = None
    try:
        listing = _check_conflicts(connection, path, params, to)
    except ApiError as error:
        if error.code != "unknown_bundle":
            raise
        # The cluster has lost some files. List the remaining ones.
        listing = _check_conflicts(connection, path, {**params, "partial": True}, to)
        incomplete_error = error

    if listing.get("incomplete") and not incomplete_error:
        incomplete_error = NotFound(
            f"the files in {to} are incomplete: {listing['incomplete']} jobs or tasks did not succeed", code="incomplete"
        )

    files = _download(connection, f"{path}/download", {**params, "partial": True} if incomplete_error else params, to)

    for file in files:
        if file.is_symlink() and not file.exists():
            log.warning("hodei: %s is a link whose target was not kept", file)

    if incomplete_error and listing.get("attempt"):
        log.warning("hodei: these are the files of attempt %s", listing["attempt"])
    if incomplete_error:
        raise incomplete_error
    if listing.get("unsuccessful"):
        log.warning("hodei: these are the files of work that did not succeed")
    return files


def check_checkpoint(listed: Collection[str], directories: Collection[Path], to: Path) -> None:
    """Raises an error if `directories` below `to` have a file that a checkpoint lacks. A database would take an old journal for its own."""
    expected = {to / path for path in listed}
    for directory in directories:
        # The changes of a job's directory belong among the user's own files, unless an earlier download is there.
        marker = to / directory / ".hodei-inputs"
        if marker in expected and not marker.exists():
            for path in sorted(expected):
                if path.is_relative_to(marker.parent) and os.path.lexists(path) and not path.is_dir():
                    raise FileExistsError(f"the checkpoint would replace your file {path}; nothing was written: choose another directory")
            continue

        for path in (to / directory).rglob("*"):
            if not path.is_dir() and path not in expected:
                raise FileExistsError(f"{path} is not part of this checkpoint; nothing was written: choose another directory")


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

    # `path` contains the id of the job or pipeline. The first 12 hex digits of an id are the submission time in milliseconds.
    _check_edits(files, to, int(path.split("_")[-1].replace("-", "")[:12], 16) / 1000)
    return page


def _check_kind(path: Path, kind: str) -> None:
    """Raises an error if `path` exists and is not of this kind: "file", "link" or "directory"."""
    existing = "link" if path.is_symlink() else "directory" if path.is_dir() else "file"
    if existing != kind and os.path.lexists(path):
        raise FileExistsError(f"{path} is a {existing}, and a {kind} of that name would replace it; nothing was written")


def _check_edits(files: list[Json], to: Path, submitted: float) -> None:
    """Raises an error if the download would overwrite a local edit.

    If an output is a link, the download includes the link's target. That target may be an input of the job, and the user may have edited
    the local copy since the submission.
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

    # Create the directories one at a time, so that none of them can be a link that leads out of `to`.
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
    temporary = directory / f".hodei-{os.urandom(8).hex()}"
    try:
        if entry.issym():
            temporary.symlink_to(entry.linkname)
        elif content := tar.extractfile(entry):
            with temporary.open("xb") as file:
                shutil.copyfileobj(content, file, BLOCK_SIZE)
            temporary.chmod(entry.mode & 0o777)
            os.utime(temporary, (entry.mtime, entry.mtime))
        return temporary.replace(to / relative)
    finally:
        temporary.unlink(missing_ok=True)


def download_file(connection: Connection, job: str, path: str, into: IO[bytes], *, inputs: bool = False) -> None:
    """Downloads one file of a job into `into`. If the connection breaks, resumes on another node."""
    retry = Retry(connection, connection.outage)
    params = {"path": path, "inputs": inputs}
    etag = ""
    while True:
        with retry:
            # Request a range even in the first attempt. The response then states the file's size, even if a proxy drops `Content-Length`.
            headers = {"Range": f"bytes={into.tell()}-", **({"If-Range": etag} if etag else {})}
            try:
                response = retry.send("GET", f"/jobs/{job}/files/download", params=params, headers=headers, quiet=True)
            except ApiError as error:
                if error.field == "Range":
                    # The range starts at the end of the file, so nothing is left to download.
                    return
                raise

            if response.status != HTTPStatus.PARTIAL_CONTENT:
                # The response has the whole file, so discard what earlier attempts wrote.
                into.seek(0)
                into.truncate()
            etag = response.headers.get("etag", "")

            for block in response.blocks():
                into.write(block)
                retry.note_progress()

            # `Content-Range` ends with the size of the whole file, as in `bytes 0-99/100`.
            _, _, size = response.headers.get("content-range", "/0").rpartition("/")
            if into.tell() < int(size):
                raise truncated_response()
            return
