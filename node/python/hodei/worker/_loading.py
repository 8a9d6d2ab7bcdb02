"""Unpickles calls and results, on workers and in the client.

`send._data` stores a pickle in one of two formats:

- Whole: the file is an ordinary pickle.
- In parts: the file has the marker `PARTS`, followed by a marshalled list. A `bytes` item of the list is a piece of the pickle. A `str`
  item names a file in `DATA` that holds a large buffer. Joined in order, the items give the pickle.
"""

import io
import marshal
import pickle
import sys
import weakref
from functools import partial
from types import CellType, FunctionType, MethodType, ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import IO, Any

DATA = ".hodei-call/data"
# The first byte of a pickle that is stored in parts. No whole pickle starts with this byte.
PARTS = b"#"
# The identity of these values has no meaning. A copy behaves like the original, and two unrelated values may be one object by chance.
IMMUTABLE = (str, bytes, int, float, complex, type(None), tuple, frozenset)
# A process keeps a single copy of each object of these types, even if later calls send the object again.
DEFINITIONS = (type, FunctionType, ModuleType, CellType)


class _Parts(io.RawIOBase):
    """Reads the parts of a stored pickle as one stream."""

    def __init__(self, parts: "list[bytes | str]", open_file: "Callable[[str], IO[bytes]]") -> None:
        self._files = (io.BytesIO(part) if isinstance(part, bytes) else open_file(f"{DATA}/{part}") for part in parts)
        self._file: Any = next(self._files)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: "Any") -> int:
        while self._file:
            if size := self._file.readinto(buffer):
                return int(size)
            self._file.close()
            self._file = next(self._files, None)
        return 0


def whole(file: "IO[bytes]", open_file: "Callable[[str], IO[bytes]]") -> "IO[bytes]":
    """Returns a stream of the complete pickle in `file`. `open_file` opens the data files that the pickle refers to."""
    if file.read(1) == PARTS:
        return io.BufferedReader(_Parts(marshal.loads(file.read()), open_file))
    file.seek(0)
    return file


def copied_classes() -> "set[type]":
    """The classes that cloudpickle has sent or received."""
    module = sys.modules.get("cloudpickle.cloudpickle")
    return set(module._DYNAMIC_CLASS_TRACKER_BY_CLASS) if module else set()


def forget_classes() -> None:
    """Makes later pickles create new classes instead of reusing earlier ones, as in a fresh process."""
    if module := sys.modules.get("cloudpickle.cloudpickle"):
        module._DYNAMIC_CLASS_TRACKER_BY_ID.clear()


class Unpickler(pickle.Unpickler):
    """An unpickler that does not modify `own_classes`. cloudpickle would overwrite their attributes with the copies in the pickle."""

    def __init__(self, file: "IO[bytes]", own_classes: "set[type]") -> None:
        super().__init__(file)
        self.own_classes = own_classes
        self._collections: dict[int, Any] = {}

    def persistent_load(self, id: "tuple[int, bytes]") -> "Any":
        """Loads a large collection that was pickled separately. `id` is its number and its pickle."""
        if id[0] not in self._collections:
            self._collections[id[0]] = pickle.loads(id[1])
        return self._collections[id[0]]

    def find_class(self, module: str, name: str) -> "Any":
        try:
            found = super().find_class(module, name)
        except (ModuleNotFoundError, AttributeError):
            if not module.startswith("hodei."):
                raise
            # The pickle comes from a release that defined this public name in another module.
            return super().find_class("hodei", name)
        return self.adapt(name, found) if module.startswith("cloudpickle") else found

    def adapt(self, name: str, found: "Any") -> "Any":
        """Returns the function to call in place of cloudpickle's function `found`.

        The result must not refer to `self`, because that cycle would keep all loaded objects alive.
        """
        own = self.own_classes
        return (lambda cls, state: cls if cls in own else found(cls, state)) if name == "_class_setstate" else found


class _Checksum(pickle.Pickler):
    """Computes a checksum of an object's state, for comparison within this process. `value` is None if pickling fails."""

    def __init__(self, value: object) -> None:
        import zlib

        super().__init__(self, pickle.HIGHEST_PROTOCOL)
        self._crc32 = zlib.crc32
        self.value: int | None = 0

        try:
            self.dump(value)
        except Exception:
            self.value = None

        # The pickler is its own file, and that reference cycle would keep the objects in its memo alive.
        self.clear_memo()

    def write(self, part: "Any") -> None:
        self.value = self._crc32(pickle.PickleBuffer(part).raw(), self.value or 0)

    def reducer_override(self, value: object) -> "Any":
        return (abs, (id(value),)) if isinstance(value, DEFINITIONS) else NotImplemented


class Script:
    """The user's script, as a worker process with an initializer holds it. `send._initializer` is the client's side.

    An initializer typically loads a model into a global variable, which the calls then use. With plain cloudpickle they would not see the
    model, because the functions of each pickle get their own globals. This class makes all functions of a module share their globals.

    A variable or class is *lasting* if it came with the initializer, or if the initializer assigned it. Later pickles do not change it.
    Each task brings its own values for all other variables.

    A call's argument may be an object that was also pickled with the initializer. It then arrives as a copy, together with its number in
    the memo of the initializer's pickle. If the initializer has reassigned or modified the variable that held the object, the call gets the
    variable's current value. Otherwise, the call gets the copy.
    """

    def __init__(self) -> None:
        # The memo of the initializer's pickle.
        self.objects: dict[int, Any] = {}
        self._modules: dict[str, dict[str, Any]] = {}
        # For each variable: a getter, the value before the initializer ran, and the checksum of that value.
        self._variables: list[tuple[Callable[[], object], object, int | None]] = []
        # Maps the id of each value that the initializer has replaced or modified to a getter for the variable that held the value.
        self._results: dict[int, Callable[[], object]] = {}
        # The classes and (module, variable) pairs that belong to the initializer.
        self._lasting: set[object] = set()
        # The classes and (module, variable) pairs that the current task has already set.
        self._arrived: set[object] = set()
        # For each class, the names of the attributes that it had when cloudpickle created it as an empty skeleton.
        self._skeletons: weakref.WeakKeyDictionary[type, set[str]] = weakref.WeakKeyDictionary()

    def load_initializer(self, file: "IO[bytes]") -> "tuple[Any, Any]":
        """Unpickles the initializer, and returns its function and its arguments."""
        unpickler: Any = SharingUnpickler(file, self)
        function = unpickler.load()[0]
        self.objects = unpickler.memo.copy()
        arguments = unpickler.load()

        # Snapshot the mutable variables, so that `end_initializer` can tell which ones the initializer has changed.
        values = ((read, read()) for read in self._readers(function))
        self._variables = [(read, it, _Checksum(it).value) for read, it in values if not isinstance(it, IMMUTABLE + DEFINITIONS)]
        return function, arguments

    def _readers(self, initializer: object) -> "Iterator[Callable[[], object]]":
        """Yields a getter for each variable that the initializer can reach: globals, class attributes, cells and bound arguments."""
        classes = [vars(it) for it in self.objects.values() if isinstance(it, type) and it in self._arrived]
        for namespace in (*self._modules.values(), *classes):
            yield from (partial(namespace.get, name) for name in namespace if not name.startswith("__"))
        yield from (partial(cell_content, it) for it in self.objects.values() if isinstance(it, CellType))

        bound = [initializer]
        for it in bound:
            if isinstance(it, partial):
                bound += [it.func, *it.args, *it.keywords.values()]
            elif isinstance(it, MethodType):
                bound.append(it.__self__)
        yield from (partial(bound.__getitem__, at) for at in range(len(bound)))

    def argument(self, number: int, copy: object) -> object:
        read = self._results.get(id(self.objects[number]))
        return read() if read else copy

    def end_initializer(self) -> None:
        variables, self._variables = self._variables, []
        self._results = {id(old): read for read, old, checksum in variables if read() is not old or _Checksum(old).value != checksum}
        self._lasting = self._arrived | {(module, name) for module, variables in self._modules.items() for name in variables}

    def begin_task(self) -> None:
        self._arrived = set()

    def _is_open(self, key: object) -> bool:
        return key not in self._lasting and key not in self._arrived

    def make_function(self, make: "Any", code: object, variables: "dict[str, Any]", *more: object) -> "Any":
        return make(code, self._modules.setdefault(variables["__name__"], variables) if "__name__" in variables else variables, *more)

    def set_function(self, set_state: "Any", function: "Any", state: "tuple[Any, dict[str, Any]]") -> None:
        """Sets a function's state. A global keeps its value if it is lasting, or if this task has already set it."""
        if (module := function.__globals__.get("__name__")) in self._modules:
            brought = state[1]["__globals__"]
            used = sys.modules["cloudpickle.cloudpickle"]._extract_code_globals(function.__code__)
            # If the function uses a global that the pickle lacks, the client has deleted it. Remove the value from an earlier task.
            for name in used:
                if name not in brought and self._is_open((module, name)):
                    function.__globals__.pop(name, None)

            state[1]["__globals__"] = {name: value for name, value in brought.items() if self._is_open((module, name))}
            self._arrived.update((module, name) for name in brought)
        set_state(function, state)

    def set_class(self, set_state: "Any", cls: type, state: "tuple[dict[str, Any], Any]") -> None:
        """Updates a class in place, once per task. The class must keep its identity, because a lasting variable may hold an instance."""
        if self._is_open(cls):
            self._arrived.add(cls)
            skeleton = self._skeletons.setdefault(cls, set(vars(cls)))
            for name in vars(cls).keys() - skeleton - state[0].keys():
                delattr(cls, name)
            set_state(cls, state)


def cell_content(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return None


class SharingUnpickler(Unpickler):
    """Loads functions and classes into a `Script`."""

    def __init__(self, file: "IO[bytes]", script: Script) -> None:
        super().__init__(file, set())
        self._script = script

    def persistent_load(self, id: "int | list[Any] | tuple[int, bytes]") -> "Any":
        if isinstance(id, list):
            return self._script.argument(*id)
        return self._script.objects[id] if isinstance(id, int) else super().persistent_load(id)

    def adapt(self, name: str, found: "Any") -> "Any":
        script = self._script
        steps: Any = {
            "_make_function": script.make_function,
            "_function_setstate": script.set_function,
            "_class_setstate": script.set_class,
        }
        return (lambda *arguments: steps[name](found, *arguments)) if name in steps else found
