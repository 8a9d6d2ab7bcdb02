"""The executor's data types. Calls are grouped into tasks, and tasks are submitted as arrays."""

import pickle
from collections.abc import Hashable
from concurrent.futures import Future
from typing import Any, NamedTuple

from ..api import _jobs
from ..api._bundles import Bundle
from ..api._connection import Connection, Json
from ..send._environment import Inputs
from ..send._initializer import Version
from ..send._sent import Sent
from ..worker import _runner
from . import _packing
from ._batch import Batch
from ._output import Output

# If an array's arguments and results average at least this size per call, the array is deleted after it is read. Smaller arrays are kept,
# so that their logs stay available.
RELEASE_BYTES = 64 << 10


class Needs(NamedTuple):
    """What a call needs on the worker. Only calls with equal needs can share an array."""

    packs: tuple[Bundle, ...]
    # The packages that the pickles refer to. A worker that lacks one of them declines the whole array.
    packages: set[str]
    # The initializer's version and the inputs must be equal too, because a warm process cannot switch to others.
    version: Version | None
    inputs: Inputs


class Call(NamedTuple):
    """A pickled call."""

    # The function's own pickle. None if `pickled` contains the function as well as the arguments.
    function: bytes | None
    pickled: bytes
    needs: Needs
    # Calls of the same kind may share a task. A call whose kind is None runs alone.
    kind: Hashable


class Task:
    """The calls that run together as one task of an array, and their futures."""

    def __init__(self, first: Call, capacity: int) -> None:
        self.needs = first.needs
        self.kind = first.kind
        self.futures: list[Future[Any]] = []
        # The calls are kept in case they must be queued again. A task's only call is never queued again, so `take_chunk` drops it to free
        # its memory.
        self.calls: list[Call] = []
        # The number of futures that still wait for this task.
        self.open = 0
        # The array and the task's number in it, once the task is submitted.
        self.place: tuple[Array, int] | None = None
        self._capacity = capacity
        self._bytes = 0

    def add(self, future: Future[Any], call: Call) -> None:
        self._bytes += self._size_of(call)
        self.futures.append(future)
        self.calls.append(call)
        self.open += 1

    def has_space_for(self, call: Call) -> bool:
        """Returns whether the call fits into this task."""
        return len(self.calls) < self._capacity and self._bytes + self._size_of(call) <= _packing.MAX_BYTES and call.needs == self.needs

    def _size_of(self, call: Call) -> int:
        is_shared = self.calls and self.calls[-1].function is call.function
        return len(call.pickled) + (0 if is_shared else len(call.function or b""))

    @property
    def excess_bytes(self) -> int:
        return self._bytes - RELEASE_BYTES * len(self.futures)

    def take_chunk(self) -> bytes:
        chunk = pickle.dumps([(call.function, call.pickled) for call in self.calls])
        if len(self.calls) == 1:
            self.calls = []
        return chunk


class Array(Batch):
    """A submitted array of an executor."""

    def __init__(self, connection: Connection, info: Json, tasks: list[Task], sent: Sent, streams_output: bool) -> None:
        super().__init__(connection, info, sent=sent)
        self._request_inlined(_runner.RESULT, range(len(tasks)))
        self.packs = tasks[0].needs.packs
        self.excess_bytes = sum(task.excess_bytes for task in tasks)
        self.output = Output(self) if streams_output else None
        self.unread = len(tasks)
        self.has_breaker = False
        # The tasks that have not ended.
        self.waiting = dict(enumerate(tasks))

    def release(self) -> None:
        self._connection.forget(self.release)
        _jobs.release(self._connection, self)
