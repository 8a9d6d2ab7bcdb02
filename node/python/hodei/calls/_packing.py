"""Decides which calls share a task in `executor(batch=True)`, and holds the pickle of their common function."""

import functools
from collections import OrderedDict, deque
from collections.abc import Hashable
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import NamedTuple

from ..send._initializer import Version
from ..send._pickling import Held

# A task gets as many calls as are expected to take this many seconds.
TASK_SECONDS = 0.02
MAX_CALLS = 1000
MAX_BYTES = 256 << 10
# The estimate uses only this many recent tasks. The first call is often slow because of its imports, and should soon be forgotten.
SAMPLES = 4
MAX_FUNCTIONS = 100


def kind_of(function: object) -> Hashable:
    """Returns the key that groups calls of similar duration. All closures of one function definition have the same key."""
    if isinstance(function, FunctionType):
        return function.__code__, function.__qualname__
    if isinstance(function, functools.partial):
        return kind_of(function.func)
    if isinstance(function, MethodType):
        return kind_of(function.__func__)
    return function.__qualname__ if isinstance(function, BuiltinFunctionType | type) else type(function).__qualname__


class Durations:
    """Estimates from recent tasks how many calls of each kind fit into a task."""

    def __init__(self) -> None:
        # For each kind of call, the number of calls and the duration in seconds of its most recent tasks.
        self._samples: OrderedDict[Hashable, deque[tuple[int, float]]] = OrderedDict()

    def note(self, kind: Hashable, calls: int, seconds: float) -> None:
        self._samples.setdefault(kind, deque(maxlen=SAMPLES)).append((calls, seconds))
        self._samples.move_to_end(kind)
        if len(self._samples) > MAX_FUNCTIONS:
            self._samples.popitem(last=False)

    def calls_per_task(self, kind: Hashable) -> int:
        if not (samples := self._samples.get(kind)):
            return 1
        calls = sum(count for count, _ in samples)
        seconds = sum(spent for _, spent in samples)
        return min(max(1, int(TASK_SECONDS * calls / seconds)), MAX_CALLS) if seconds else MAX_CALLS


class Function(NamedTuple):
    """A function that is pickled apart from its arguments."""

    content: bytes
    data: dict[str, memoryview]
    packages: set[str]
    kind: Hashable
    # The version of the initializer that the function was pickled for.
    version: Version | None
    # The objects that the processes of that version already hold.
    held: Held | None

    def frozen(self) -> "Function":
        """Returns a copy that owns its data, so that later changes to the function's variables do not affect it."""
        return self._replace(data={name: memoryview(bytes(view)) for name, view in self.data.items()})
