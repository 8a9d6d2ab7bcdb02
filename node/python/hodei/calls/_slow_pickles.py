"""Warns of a function that is slow to pickle in `executor(batch=True)`.

Each `submit` pickles the function again, which can take more time than batching saves.
"""

import functools
import pickle
import threading
import time
from collections.abc import Hashable

from ..api._connection import log
from ..send import _pickling
from ..send._warnings import not_yet_warned
from ._packing import MAX_FUNCTIONS, kind_of
from ._runtime import Runtime

SLOW_SECONDS = 0.001
# A warning needs this many consecutive slow submits, which together took this long. A single slow submit may be due to a busy machine.
MIN_SLOW_SUBMITS = 3
MIN_TOTAL_SECONDS = 0.05
MEASUREMENTS = 2
WARNING = (
    "hodei: each submit pickles %s with the variables that it uses, which takes %.0f ms: "
    "move large data out of those variables, and pass it to an initializer as initargs="
)


class SlowPickles:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._lock = threading.Lock()
        # For each kind of function, the length and the total seconds of its current run of slow submits.
        self._streaks: dict[Hashable, tuple[int, float]] = {}

    def note(self, function: object, seconds: float) -> None:
        """Records the seconds that one `submit` spent on pickling the function and its arguments."""
        if seconds < SLOW_SECONDS and not self._streaks:
            return

        kind = kind_of(function)
        with self._lock:
            count, total = self._streaks.pop(kind, (0, 0.0))
            if seconds < SLOW_SECONDS:
                return
            self._streaks[kind] = count + 1, total + seconds
            if len(self._streaks) > MAX_FUNCTIONS:
                del self._streaks[next(iter(self._streaks))]

        if _is_long(count + 1, total + seconds) and not _is_long(count, total):
            self._warn_if_slow_alone(function)

    def _warn_if_slow_alone(self, function: object) -> None:
        """Warns if the function is slow to pickle even without its arguments. The cost of arguments cannot be avoided."""
        for _ in range(MEASUREMENTS):
            started = time.perf_counter()
            try:
                _, held = self._runtime.current()
                _pickling.dump(function, "the function", held, find_collections=True)
            except pickle.PicklingError:
                return
            if (seconds := time.perf_counter() - started) < SLOW_SECONDS:
                return

        if not_yet_warned([f"slow pickle: {kind_of(function)}"]):
            log.warning(WARNING, _name(function), seconds * 1000)


def _is_long(submits: int, seconds: float) -> bool:
    return submits >= MIN_SLOW_SUBMITS and seconds >= MIN_TOTAL_SECONDS


def _name(function: object) -> str:
    if isinstance(function, functools.partial):
        return _name(function.func)
    return str(getattr(function, "__name__", type(function).__name__))
