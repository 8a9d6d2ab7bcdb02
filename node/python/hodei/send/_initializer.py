"""Pickles the initializer, and detects when the user's script has changed.

A worker process runs the initializer once, and keeps the functions, classes and variables that came with it. If the user later changes one
of them, that process is outdated. Each change therefore creates a new `Version` of the initializer, and each version gets its own
processes.

The initializer is sent as two pickles. The first has the *code*: the function, any functions and classes in its arguments, and everything
that they refer to. The second has the arguments. Both share one *memo*, which is the table in which pickle numbers the objects that it has
written.

The code is pickled again before each call. If the bytes are the same, the call refers to the initializer's objects by their memo numbers.
Otherwise, a new version is created. `_loading.Script` is the worker's side.
"""

import dis
import pickle
import threading
import uuid
from collections.abc import Callable, Iterator
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from ..api._options import CallOptions
from . import _pickling
from ._data import Pickled
from ._pickling import Held
from ._sources import nested_code

WHAT = "the initializer or its arguments"


class Version(NamedTuple):
    """One version of the pickled initializer."""

    # A random id that becomes part of the warm key.
    key: str
    content: bytes


class _Pickler(_pickling.Pickler):
    """A pickler whose output stays the same as long as the objects are unchanged.

    It also collects the functions and classes that it pickles by value in `definitions`.
    """

    def __init__(self, file: Pickled, held: Held, codes: dict[int, tuple[CodeType, object]]) -> None:
        super().__init__(file, held)
        self._codes = codes
        self.definitions: list[object] = []

    def reducer_override(self, value: Any) -> object:
        reduced: Any = super().reducer_override(value)
        if isinstance(value, CodeType):
            # The output of marshal depends on reference counts, so reuse the first result for each code object.
            return self._codes.setdefault(id(value), (value, reduced))[1]
        if isinstance(value, type | FunctionType) and reduced is not NotImplemented and len(reduced) > 2:
            self.definitions.append(value)
            # Pickling an instance caches `__slotnames__` in its class, which would look like a change of the class.
            reduced[2][0].pop("__slotnames__", None)
        return reduced


class _Discarded(Pickled):
    def write(self, part: bytes) -> None:
        pass


class Initializer:
    """An initializer function with its arguments, and its current version."""

    def __init__(self, function: Callable[..., object], arguments: tuple[object, ...]) -> None:
        self._function = function
        self._arguments = arguments
        self._lock = threading.Lock()
        self._codes: dict[int, tuple[CodeType, object]] = {}
        self._variables: set[tuple[int, str]] = set()
        self._definitions: list[object] = []
        # The pickled code of the newest version, with hashes in place of large data.
        self._fingerprint = b""
        self._version = Version("", b"")

    @staticmethod
    def of(options: CallOptions) -> "Initializer | None":
        function = options.get("initializer")
        arguments = options.get("initargs")
        arguments = () if arguments is None else tuple(arguments)
        if function is None and not arguments:
            return None
        if not callable(function):
            raise TypeError(f"initializer: expected a callable, not {type(function).__name__}")
        return Initializer(function, arguments)

    def is_same(self, other: "Initializer") -> bool:
        return self._function == other._function and list(map(id, self._arguments)) == list(map(id, other._arguments))

    def read_arguments_again(self) -> None:
        """Makes the next call of `current` pickle the arguments again. That creates a new version only if they have changed."""
        with self._lock:
            self._fingerprint = b""

    def current(self) -> tuple[Version, Held]:
        """Returns the version for a call that is pickled now, and the objects that processes of that version hold."""
        with self._lock, _pickling.errors_naming(WHAT):
            try:
                return self._current()
            except Exception:
                # The user may have run the initializer locally, and so stored an unpicklable value such as a connection in a global. Try
                # again without such globals.
                self._variables = set(_unpicklable_results(self._function))
                return self._current()

    def _current(self) -> tuple[Version, Held]:
        if self._fingerprint:
            pickled, pickler = self._dump_code()
            if pickled.content(pickled.data) == self._fingerprint:
                return self._version, Held(pickler.memo.copy(), self._variables)

        # This is the first call, or the code has changed. Pickle the arguments once just to find the functions and classes in them.
        self._fingerprint = b""
        search = _Pickler(_Discarded(), Held({}, self._variables), self._codes)
        search.dump(self._arguments)
        self._definitions = search.definitions

        pickled, pickler = self._dump_code()
        fingerprint = pickled.content(pickled.data)
        held = Held(pickler.memo.copy(), self._variables)
        pickler.dump(self._arguments)

        if (content := pickled.content()) != self._version.content:
            self._version = Version(uuid.uuid4().hex, content)
        self._fingerprint = fingerprint
        return self._version, held

    def _dump_code(self) -> tuple[Pickled, _Pickler]:
        pickled = Pickled()
        pickler = _Pickler(pickled, Held({}, self._variables), self._codes)
        pickler.dump([self._function, *self._definitions])
        return pickled, pickler


def _unpicklable_results(initializer: object) -> Iterator[tuple[int, str]]:
    """Yields the unpicklable globals that the initializer or its helper functions assign.

    Each global is given as the id of its namespace and its name.
    """
    functions = [initializer] if isinstance(initializer, FunctionType) else []
    for function in functions:
        variables = function.__globals__
        steps = (step for code in nested_code(function.__code__) for step in dis.get_instructions(code))
        for step in steps:
            value = variables.get(step.argval) if step.opname.endswith("_GLOBAL") else None
            if step.opname == "STORE_GLOBAL":
                try:
                    _pickling.dump(value, WHAT)
                except pickle.PicklingError:
                    yield id(variables), step.argval
            elif isinstance(value, FunctionType) and value.__globals__ is variables and value not in functions:
                functions.append(value)
