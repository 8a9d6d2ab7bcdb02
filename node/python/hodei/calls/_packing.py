"""`executor(batch=True)`: which calls share a task, and the pickle of the function that they share."""

import functools
from collections import OrderedDict, deque
from collections.abc import Hashable
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import NamedTuple

from ..send._initializer import Version
from ..send._pickling import Held

TASK_SECONDS = 0.02
MAX_CALLS = 1000
MAX_BYTES = 256 << 10
# So many tasks count, so that the imports of a first call are soon forgotten.
SAMPLES = 4
MAX_FUNCTIONS = 100


def kind_of(function: object) -> Hashable:
    """Calls of one kind are expected to take equally long. All closures of a definition are one kind."""
    if isinstance(function, FunctionType):
        return function.__code__, function.__qualname__
    if isinstance(function, functools.partial):
        return kind_of(function.func)
    if isinstance(function, MethodType):
        return kind_of(function.__func__)
    return function.__qualname__ if isinstance(function, BuiltinFunctionType | type) else type(function).__qualname__


class Durations:
    def __init__(self) -> None:
        # For each kind, the calls and the seconds of its last tasks.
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
    # The version of the initializer that it was pickled for, and what that version's processes hold.
    version: Version | None
    held: Held | None

    def frozen(self) -> "Function":
        """A copy whose data no longer changes with the function's variables."""
        return self._replace(data={name: memoryview(bytes(view)) for name, view in self.data.items()})
