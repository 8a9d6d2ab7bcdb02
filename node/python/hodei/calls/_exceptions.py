"""Rebuilds on the client the exceptions that calls have raised on workers."""

import linecache
import re
from contextlib import suppress

from .._errors import RemoteError, RemoteTraceback
from ..send import _pickling

# Matches a traceback frame in a notebook cell that lacks its source line.
CELL_FRAME = re.compile(r'(?m)^  File "(.*/ipykernel_\d+/\d+\.py|<ipython-input-.*>)", line (\d+), in .*\n(?!    )')


def with_cell_sources(traceback: str) -> str:
    """Adds the source lines of notebook cells to a worker's traceback. Only the client has those sources."""

    def with_source(frame: re.Match[str]) -> str:
        source = linecache.getline(frame[1], int(frame[2])).strip()
        return f"{frame[0]}    {source}\n" if source else frame[0]

    return CELL_FRAME.sub(with_source, traceback)


def remote_exception(summary: str, traceback: str, exception: bytes | None, advice: str | None) -> BaseException:
    """Rebuilds the exception that a call raised, with the worker's traceback as its cause."""
    error: object = None
    with suppress(Exception):
        error = _pickling.load(exception or b"")
    # Wrap the exceptions that cannot be raised here as they are. SystemExit would exit this process, and StopIteration would silently end a
    # loop over the results.
    if not isinstance(error, Exception) or isinstance(error, StopIteration):
        error = RemoteError(summary)

    if advice:
        _add_advice(error, advice)
        traceback += advice
    error.__cause__ = RemoteTraceback(f"on the worker\n{traceback.rstrip()}")
    return error


def _add_advice(error: Exception, advice: str) -> None:
    """Appends advice to an error in place. The error keeps its type, so that the caller's `except` clauses still match."""
    if isinstance(error, OSError) and error.strerror:
        error.strerror += f" ({advice})"
    elif isinstance(error, OSError) and len(error.args) == 1:
        error.args = (f"{error.args[0]} ({advice})",)
    else:
        error.__dict__.setdefault("__notes__", []).append(advice)
