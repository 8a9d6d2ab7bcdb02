"""Unpickling, on workers and in the client. It travels with the runner, and needs only the standard library.

A pickle is stored whole, or as `PARTS` and a marshalled list. That has pieces of the pickle, and the names of the files in `DATA`
that belong between them (`_data`).
"""

import io
import marshal
import pickle
import sys
from types import FunctionType, ModuleType, SimpleNamespace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import IO, Any

    # The name of a module, or a class; and the name of one of its variables.
    Key = tuple[str | type, str]
    Values = dict[Key, Any]

DATA = ".hodei-call/data"
# No pickle begins with it.
PARTS = b"#"


class _Parts(io.RawIOBase):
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
    """The pickle that is stored in a file."""
    if file.read(1) == PARTS:
        return io.BufferedReader(_Parts(marshal.loads(file.read()), open_file))
    file.seek(0)
    return file


def copied_classes() -> "set[type]":
    """The classes that cloudpickle has sent or received."""
    module = sys.modules.get("cloudpickle.cloudpickle")
    return set(module._DYNAMIC_CLASS_TRACKER_BY_CLASS) if module else set()


class Unpickler(pickle.Unpickler):
    """Leaves the `own_classes` alone. cloudpickle would replace their attributes by the copies that arrive."""

    def __init__(self, file: "IO[bytes]", own_classes: "set[type]") -> None:
        super().__init__(file)
        self.own_classes = own_classes
        self._collections: dict[int, Any] = {}

    def persistent_load(self, id: "tuple[int, bytes]") -> "Any":
        """A large collection, which has a number and a pickle of its own."""
        if id[0] not in self._collections:
            self._collections[id[0]] = pickle.loads(id[1])
        return self._collections[id[0]]

    def find_class(self, module: str, name: str) -> "Any":
        found = super().find_class(module, name)
        return self.adapt(name, found) if module.startswith("cloudpickle") else found

    def adapt(self, name: str, found: "Any") -> "Any":
        """What to call in place of a function of cloudpickle. It must not refer to `self`: a cycle would keep all that was loaded."""
        own = self.own_classes
        return (lambda cls, state: cls if cls in own else found(cls, state)) if name == "_class_setstate" else found


class Globals:
    """The global variables of functions, and the attributes of classes, that came by value to a process with an initializer.

    cloudpickle gives the functions of each pickle their own, so a call would not see the model that the initializer has loaded. Here
    those of one module share them. When a later pickle brings a variable,

    - that the initializer has assigned, the process keeps its value;
    - that has not changed on the client, the process keeps its copy, with whatever the initializer has done to it;
    - that has changed, the client's value counts. If the initializer has modified the old one in place, neither is right.
    """

    def __init__(self) -> None:
        self.modules: dict[str, dict[str, Any]] = {}
        # The process's copy of each variable that came with the initializer, and the fingerprint that it arrived with.
        self._copies: dict[Key, tuple[Any, object]] = {}
        self._assigned: set[Key] = set()
        self._modified: set[Key] = set()
        # Until the initializer has run.
        self._is_new = True
        self._before: Values = {}

    def is_known(self, key: "Key") -> bool:
        return key in self._copies or key in self._assigned

    def begin_initializer(self) -> None:
        self._before, self._is_new = self._values(), False

    def end_initializer(self) -> None:
        before, self._before = self._before, {}
        self._assigned = {key for key, value in self._values().items() if key not in before or value is not before[key]}
        self._copies = {key: copy for key, copy in self._copies.items() if key not in self._assigned}
        self._modified = {key for key, (value, fingerprint) in self._copies.items() if self._fingerprint(value) != fingerprint}

    def merge(self, arrived: "Values", initial: "Callable[[], Values]") -> "str | None":
        """Sets the known variables of a pickle. Returns the name of one without a right value. `initial` reloads the initializer's."""
        if self._is_new:
            self._copies = {key: (value, self._fingerprint(value)) for key, value in arrived.items()}
            return None
        for key in arrived.keys() & self._copies.keys():
            (owner, name), (value, fingerprint) = key, self._copies[key]
            if (new := self._fingerprint(arrived[key])) != fingerprint:
                if key not in self._modified:
                    value, fingerprint = self._copies[key] = arrived[key], new
                elif self._fingerprint(initial()[key]) == fingerprint:
                    return name if isinstance(owner, str) else f"{owner.__name__}.{name}"
                else:
                    # No two copies are equal, for example because the pickle has an address.
                    print(f"hodei: {name!r} keeps the initializer's value; changes on the client cannot be detected", file=sys.stderr)
                    self._assigned.add(key)
                    del self._copies[key]
            if isinstance(owner, str):
                self.modules[owner][name] = value
            else:
                setattr(owner, name, value)
        return None

    def _values(self) -> "Values":
        owners: dict[str | type, Any] = {cls: vars(cls) for cls in copied_classes()}
        owners.update(self.modules.items())
        return {(owner, name): value for owner, variables in owners.items() for name, value in variables.items()}

    def _fingerprint(self, value: object) -> object:
        """Equal for two copies of a value. It leaves out what has keys of its own: a function's globals, and a class's attributes."""
        import hashlib

        import cloudpickle

        modules = self.modules

        class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
            def reducer_override(self, it: "Any") -> "Any":
                if isinstance(it, FunctionType) and it.__globals__ is modules.get(it.__globals__.get("__name__", "")):
                    return int, (), (marshal.dumps(it.__code__, 2), it.__defaults__, it.__kwdefaults__, it.__closure__, vars(it))
                if type(it).__name__ == "_lru_cache_wrapper":
                    return int, (), (it.__wrapped__, it.cache_info().currsize)
                if isinstance(it, (type, ModuleType, FunctionType)) and it is not int:
                    return int, (id(getattr(it, "__code__", it)),)
                return NotImplemented

        digest = hashlib.sha256()
        try:
            Pickler(SimpleNamespace(write=lambda part: digest.update(pickle.PickleBuffer(part).raw()))).dump(value)
        except Exception:
            return object()
        return digest.digest()


class SharingUnpickler(Unpickler):
    """Leaves the variables that `shared` knows to its `merge`."""

    def __init__(self, file: "IO[bytes]", shared: "Globals | None") -> None:
        super().__init__(file, set())
        self._shared = shared
        self.arrived: Values = {}

    def adapt(self, name: str, found: "Any") -> "Any":
        if not (shared := self._shared):
            return found
        arrived = self.arrived

        def unknown(owner: "str | type", variables: "dict[str, Any]") -> "dict[str, Any]":
            # cloudpickle uses this name for the subclasses that an abstract class has registered.
            arrived.update({(owner, key): value for key, value in variables.items() if key != "_abc_impl"})
            return {key: value for key, value in variables.items() if not shared.is_known((owner, key))}

        def make_function(code: object, variables: "dict[str, Any]", *more: object) -> "Any":
            return found(code, shared.modules.setdefault(variables["__name__"], variables) if "__name__" in variables else variables, *more)

        def set_function(function: "Any", state: "tuple[Any, dict[str, Any]]") -> None:
            if (module := function.__globals__.get("__name__")) in shared.modules:
                state[1]["__globals__"] = unknown(module, state[1]["__globals__"])
            found(function, state)

        def set_class(cls: type, state: "tuple[dict[str, Any], Any]") -> "Any":
            return found(cls, (unknown(cls, state[0]), state[1]))

        return {"_make_function": make_function, "_function_setstate": set_function, "_class_setstate": set_class}.get(name, found)
