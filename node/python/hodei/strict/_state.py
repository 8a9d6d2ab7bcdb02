"""Detects module variables that have another value on a worker than on the client.

A worker imports the user's modules afresh, so it misses the changes that the client has made since its own import. For example, after
`config.RATE = 0.5` on the client, a call would still see the value in `config.py`.

The client computes a `checksum` of each variable. On the worker, `Comparison` computes the checksums again, and reports those that differ.
The values themselves are never sent, because they may be secret.

An object whose class comes from an installed package is compared only by its type. NumPy's arrays and numbers are an exception: they are
compared by content.
"""

import copyreg
import os
import pickle
import sys
import zlib
from operator import attrgetter
from types import FunctionType, MappingProxyType, ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

SCALARS = (type(None), bool, int, float, str, bytes)
MAX_SIZE = 5000
MAX_SAMPLES = 64
UNCACHED = object()
INSTRUCTIONS = attrgetter("__code__.co_code", "__code__.co_consts", "__code__.co_names")


def _is_own(function: "Any") -> bool:
    return not ("-packages" in (file := function.__code__.co_filename) or file.startswith(("<", os.path.dirname(os.__file__))))


def _is_replaced(function: "Any") -> bool:
    """Returns whether the function's module now has different code under the function's name, as after a reload."""
    current = attributes(sys.modules.get(function.__module__)).get(function.__qualname__)
    old, new = (attributes(it).get("__wrapped__", it) for it in (function, current))
    return type(old) is type(new) is FunctionType and INSTRUCTIONS(old) != INSTRUCTIONS(new)


def _summary(value: "Any") -> object:
    if (kind := type(value)) is FunctionType:
        return value.__module__, value.__qualname__, _is_replaced(value)
    if kind.__name__ == "ndarray" and kind.__module__ == "numpy":
        return value.shape, value.dtype.str, value.dtype.hasobject or value.flat[:: value.size // MAX_SAMPLES + 1].tobytes()
    return len(value) if issubclass(kind, (dict, list, set, str)) else None


class Opaque:
    """A stand-in for a value that is too large or complex to copy. It equals any object with the same type and summary."""

    def __init__(self, value: object) -> None:
        self._kind = type(value)
        self._summary = _summary(value)

    def __eq__(self, other: object) -> bool:
        return type(other) is self._kind and self._summary == _summary(other)

    def __repr__(self) -> str:
        return f"<{self._kind.__name__} {self._summary}>"


def copied(value: "Any", size: int = MAX_SIZE) -> "Any":
    """Returns a deep copy of a value. Only scalars and small built-in containers are copied, and an `Opaque` replaces anything else."""
    if (kind := type(value)) in (list, tuple) and len(value) < size:
        return kind([copied(it, size // (len(value) + 1)) for it in value])
    if kind is dict and len(value) < size and all(type(key) in SCALARS for key in list(value)):
        return {key: copied(it, size // (len(value) + 1)) for key, it in list(value.items())}
    return value if kind in SCALARS and sys.getsizeof(value) < (MAX_SIZE if kind is not int else 1000) else Opaque(value)


class Digest(pickle.Pickler):
    """Computes a CRC of a value that is the same in every process. It ignores addresses, the order of sets, and unpicklable parts."""

    def __init__(self, value: object, directory: str, own: "list[str] | None") -> None:
        super().__init__(self, 5, buffer_callback=lambda buffer: self.write(buffer.raw()))
        self.fast = True
        self.crc = 0
        self._directory = directory
        self._own = own
        self._seen: dict[int, object] = {}
        self.dump(value)

    def write(self, data: "Any") -> None:
        self.crc = zlib.crc32(data, self.crc)

    def persistent_id(self, value: "Any") -> object:
        """Returns a substitute for a value whose pickle would differ between processes, or None to pickle the value normally."""
        if (kind := type(value)) is str or issubclass(kind, os.PathLike):
            return os.fsencode(value).replace(os.fsencode(self._directory), b"")
        if kind in SCALARS or kind is tuple:
            return None
        if issubclass(kind, (type, ModuleType)):
            return kind.__name__ if issubclass(kind, ModuleType) else value.__qualname__

        if id(value) in self._seen:
            return 0
        self._seen[id(value)] = value

        if kind is FunctionType or (callable(value) and "__wrapped__" in attributes(value)):
            return list(_function_state(value))
        if self._is_of_package(kind):
            return kind.__qualname__
        if kind.__name__ == "ContextVar":
            return [value.get(None)]
        if kind is MappingProxyType:
            return [dict(value)]
        return sorted(Digest(it, self._directory, self._own).crc for it in value) if kind in (set, frozenset) else None

    def _is_of_package(self, kind: type) -> bool:
        package = str(kind.__module__).partition(".")[0]
        if self._own is None or package in self._own or package in sys.stdlib_module_names or package == "__main__":
            return False
        return not any(base.__module__ == "numpy" and base.__name__ in ("ndarray", "generic", "dtype") for base in kind.__mro__)

    def reducer_override(self, value: "Any") -> "Any":
        try:
            reduced = reduce(value) if (reduce := copyreg.dispatch_table.get(type(value))) else value.__reduce_ex__(5)
        except Exception:
            reduced = type(value).__name__
        return (str, (reduced,)) if isinstance(reduced, str) else reduced


def _function_state(value: "Any") -> "Iterator[object]":
    """Yields the values that make up a function's state.

    For the user's own function, these are its defaults, attributes and closure. For a third-party wrapper, they are only the wrapped and
    the registered functions, so that its caches are ignored.
    """
    yield _summary(value)
    if type(value) is FunctionType and _is_own(value):
        yield from (value.__defaults__, value.__kwdefaults__, vars(value))
        yield from (cell.cell_contents for cell in value.__closure__ or () if not repr(cell).endswith(": empty>"))
    else:
        yield from map(attributes(value).get, ("__wrapped__", "registry"))


def checksum(value: object, directory: str, own: "list[str] | None") -> int:
    """Returns a checksum of a value. It has only 16 bits, so that it cannot reveal a secret.

    `directory` is the working directory. It is removed from strings and paths, because it differs between the client and workers. `own`
    lists the user's top-level modules.
    """
    try:
        return Digest(value, directory, own).crc & 0xFFFF
    except Exception:
        return zlib.crc32(ascii(copied(value)).replace(directory, "").encode()) & 0xFFFF


def attributes(value: object) -> "Any":
    """Returns an object's attribute dict without triggering the import of a lazy module."""
    try:
        return vars(value) if issubclass(type(value), type) else object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}


def lookup(name: str, module: str) -> object:
    """Returns the value of a name in a module.

    The name has one of these forms:

        variable                   the variable's value
        variable.attribute         an attribute of that value
        variable.__subclasses__    the names of a class's subclasses
        variable()                 the cached result of a function, or `UNCACHED`
    """
    variable, _, attribute = name.removesuffix("()").partition(".")
    value = attributes(sys.modules.get(module)).get(variable, ...)
    if name.endswith("()"):
        return value() if hasattr(value, "cache_info") and value.cache_info().currsize else UNCACHED
    if attribute == "__subclasses__" and isinstance(value, type):
        return sorted(map(attrgetter("__qualname__"), type.__subclasses__(value)))
    return attributes(value).get(attribute, ...) if attribute else value


class Comparison:
    """On the worker: compares the variables of the imported modules with the client's checksums."""

    def __init__(self) -> None:
        self._directory = os.getcwd()
        self.own: list[str] | None = None
        # The client's checksums, by module and name.
        self.checksums: dict[str, dict[str, int]] = {}
        # The modules that are still to be compared.
        self.unchecked: set[str] = set()
        # The module, name and checksum of each variable that needs no further comparison.
        self._checked: set[tuple[str, str, int]] = set()

    def note_import(self, module: str) -> None:
        """Compares the variables of a module that was just imported. Those that differ get a second chance in `differences`."""
        known = [(module, name, it) for name, it in self.checksums.get(module, {}).items() if not name.endswith("()")]
        self._checked.update(filter(self._is_equal, known))
        self.unchecked.add(module)

    def _is_equal(self, variable: "tuple[str, str, int]") -> bool:
        value = lookup(variable[1], variable[0])
        return value is UNCACHED or checksum(value, self._directory, self.own) == variable[2]

    def differences(self) -> "list[str]":
        """Returns the names of the variables that differ from the client's.

        A variable is accepted if it has the client's value now, or if it had that value right after its module was imported.
        """
        modules, self.unchecked = self.unchecked, set()
        known = [(module, *it) for module in modules & sys.modules.keys() for it in self.checksums.get(module, {}).items()]

        # If a function's cache is still empty, its result cannot be compared yet. Check that module again next time.
        self.unchecked = {module for module, name, _ in known if name.endswith("()") and lookup(name, module) is UNCACHED}

        differing = [it for it in known if it not in self._checked and not self._is_equal(it)]
        self._checked.update(it for it in known if lookup(it[1], it[0]) is not UNCACHED)
        return [f"{module}.{name}" for module, name, _ in differing]
