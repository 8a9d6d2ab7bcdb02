"""Unpickling, on workers and in the client. It travels with the runner, and needs only the standard library.

A pickle is stored whole, or as `PARTS` and a marshalled list. That has pieces of the pickle, and the names of the files in `DATA`
that belong between them (`_data`).
"""

import io
import marshal
import pickle
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import IO, Any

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
    """The global variables of functions that came by value, in a process with an initializer.

    cloudpickle gives the functions of each pickle their own, so a call would not see the model that the initializer has loaded. Here
    those of one module share them, and no later pickle replaces a variable or a class that the initializer has set or used.
    """

    def __init__(self) -> None:
        self.modules: dict[str, dict[str, Any]] = {}
        self.fixed: dict[str, set[str]] = {}
        self.classes: set[type] = set()

    def fix(self) -> None:
        self.fixed = {module: set(variables) for module, variables in self.modules.items()}
        self.classes = copied_classes()


class SharingUnpickler(Unpickler):
    def __init__(self, file: "IO[bytes]", shared: "Globals | None") -> None:
        super().__init__(file, shared.classes if shared else set())
        self._shared = shared

    def adapt(self, name: str, found: "Any") -> "Any":
        if not (shared := self._shared):
            return found

        def make_function(code: object, variables: "dict[str, Any]", *more: object) -> "Any":
            return found(code, shared.modules.setdefault(variables["__name__"], variables) if "__name__" in variables else variables, *more)

        def set_state(function: "Any", state: "tuple[Any, dict[str, Any]]") -> None:
            fixed = shared.fixed.get(function.__globals__.get("__name__"), ())
            state[1]["__globals__"] = {key: value for key, value in state[1]["__globals__"].items() if key not in fixed}
            found(function, state)

        return {"_make_function": make_function, "_function_setstate": set_state}.get(name) or super().adapt(name, found)
