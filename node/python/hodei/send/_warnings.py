"""Warns of differences between the client and workers. Each warning is logged once per process."""

import threading
from collections.abc import Iterable

from ..api._connection import log
from ..worker import _table

MAX_NAMED = 10

_warned: set[str] = set()
_warned_lock = threading.Lock()


def format_names(names: list[str]) -> str:
    return ", ".join(names[:MAX_NAMED]) + (f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else "")


def warn_of(differences: bytes) -> None:
    """Logs each difference that a worker has reported, once per process.

    Release 0.5.0 reported further kinds of differences. Those are ignored.
    """
    lines = differences.decode().splitlines()
    for kind, message in _table.MESSAGES.items() if lines else ():
        if new := not_yet_warned(line for line in lines if line.startswith(kind.value)):
            log.warning(f"hodei: {message}", format_names([line[1:] for line in new]))


def not_yet_warned(subjects: Iterable[str]) -> list[str]:
    """Returns the subjects that this process has not warned of yet, and marks them as warned."""
    with _warned_lock:
        new = sorted(set(subjects) - _warned)
        _warned.update(new)
    return new
