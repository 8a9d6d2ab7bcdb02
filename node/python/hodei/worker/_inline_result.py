"""On the worker: keeps a small result file in memory, so that a warm process can send it to the agent with its answer.

Each flush copies the content to memory that the runner's parent shares. If the child exits without an answer, the parent saves that copy as
the result file, and continues as if the child had written the file.
"""

import io
import mmap
import struct

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import IO, Any

MAX_BYTES = 2048
# The shared memory starts with the length of the content, or with `NO_CONTENT`.
LENGTH = struct.Struct("<h")
NO_CONTENT = -1


class InlineResult:
    """A file in memory that moves to `path` when it outgrows `MAX_BYTES`. Create it before the fork, and `open` it for each task."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._shared = mmap.mmap(-1, LENGTH.size + MAX_BYTES)
        self._file: IO[bytes] = io.BytesIO()
        self.discard()

    def __getattr__(self, name: str) -> "Any":
        return getattr(self._file, name)

    def __enter__(self) -> "InlineResult":
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def open(self) -> "Any":
        self._file = io.BytesIO()
        self.flush()
        return self

    def write(self, data: bytes) -> int:
        if isinstance(self._file, io.BytesIO) and self._file.tell() + memoryview(data).nbytes > MAX_BYTES:
            self.move_to_disk()
        return self._file.write(data)

    def flush(self) -> None:
        if not isinstance(self._file, io.BytesIO):
            self._file.flush()
            return

        content = self._file.getvalue()
        self._shared[LENGTH.size : LENGTH.size + len(content)] = content
        LENGTH.pack_into(self._shared, 0, len(content))

    def move_to_disk(self) -> None:
        """Continues the open file on disk, unless it is there already."""
        if not isinstance(self._file, io.BytesIO):
            return

        # Give up the shared copy last, so that the memory stays valid if the disk fails.
        self.flush()
        self._write_content()
        file = open(self._path, "r+b")  # noqa: SIM115
        file.seek(self._file.tell())
        self._file = file
        self.discard()

    def content(self) -> "bytes | None":
        """Returns the content as of the last flush, or None if the task's result is not in memory."""
        (length,) = LENGTH.unpack_from(self._shared)
        return None if length == NO_CONTENT else self._shared[LENGTH.size : LENGTH.size + length]

    def save(self) -> None:
        """Moves the result of an ended task or an exited child to disk, if it is in memory."""
        self._write_content()
        self.discard()

    def discard(self) -> None:
        LENGTH.pack_into(self._shared, 0, NO_CONTENT)

    def _write_content(self) -> None:
        content = self.content()
        if content is not None:
            with open(self._path, "wb") as file:
                file.write(content)
