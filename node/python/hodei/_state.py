"""The variables of the user's modules, which a worker imports anew. This module travels with the runner.

They are compared with the client's by digest. A difference only warns, because it may be a cache or depend on the machine. No value is
copied to the worker: it may be secret, or stand for work that only the client has done. Strict calls compare `whole` values.
"""

import copyreg
import os
import pickle
import sys
import zlib
from types import FunctionType, ModuleType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

SCALARS = (type(None), bool, int, float, str, bytes)
MAX_SIZE, MAX_SAMPLES = 5000, 64


def _summary(value: "Any") -> object:
    if (kind := type(value)) is FunctionType:
        return value.__module__, value.__qualname__
    if kind.__name__ == "ndarray" and kind.__module__ == "numpy":
        return value.shape, value.dtype.str, value.dtype.hasobject or value.flat[:: value.size // MAX_SAMPLES + 1].tobytes()
    return len(value) if issubclass(kind, (dict, list, set, str)) else None


class Opaque:
    """Equals each object with the same type and summary."""

    def __init__(self, value: object) -> None:
        self._kind, self._summary = type(value), _summary(value)

    def __eq__(self, other: object) -> bool:
        return type(other) is self._kind and self._summary == _summary(other)

    def __repr__(self) -> str:
        return f"<{self._kind.__name__} {self._summary}>"


def copied(value: "Any", size: int = MAX_SIZE) -> "Any":
    """Copies small plain containers. All else in them becomes `Opaque`."""
    if (kind := type(value)) in (list, tuple) and len(value) < size:
        return kind([copied(it, size // (len(value) + 1)) for it in value])
    if kind is dict and len(value) < size and all(type(key) in SCALARS for key in list(value)):
        return {key: copied(it, size // (len(value) + 1)) for key, it in list(value.items())}
    return value if kind in SCALARS and sys.getsizeof(value) < (MAX_SIZE if kind is not int else 1000) else Opaque(value)


class Digest(pickle.Pickler):
    """Of a pickle that is the same in every process: without addresses, the order of sets, and what cannot be pickled."""

    def __init__(self, value: object, directory: str) -> None:
        super().__init__(self, 5, buffer_callback=lambda buffer: self.write(buffer.raw()))
        self.fast, self.crc, self._directory = True, 0, directory
        self._seen: dict[int, object] = {}
        self.dump(value)

    def write(self, data: "Any") -> None:
        self.crc = zlib.crc32(data, self.crc)

    def persistent_id(self, value: "Any") -> object:
        if (kind := type(value)) is str or issubclass(kind, os.PathLike):
            return os.fsencode(value).replace(os.fsencode(self._directory), b"")
        if kind in SCALARS or kind is tuple:
            return None
        if issubclass(kind, (type, FunctionType, ModuleType)):
            return kind.__name__ if issubclass(kind, ModuleType) else value.__qualname__
        if id(value) in self._seen:
            return 0
        self._seen[id(value)] = value
        return sorted(Digest(it, self._directory).crc for it in value) if kind in (set, frozenset) else None

    def reducer_override(self, value: "Any") -> "Any":
        try:
            reduced = reduce(value) if (reduce := copyreg.dispatch_table.get(type(value))) else value.__reduce_ex__(5)
        except Exception:
            reduced = type(value).__name__
        return (str, (reduced,)) if isinstance(reduced, str) else reduced


def checksum(value: object, directory: str, whole: bool) -> int:
    """It is short, because the value may be secret. Paths count from `directory`."""
    if whole:
        try:
            return Digest(value, directory).crc & 0xFFFF
        except Exception:
            pass
    return zlib.crc32(ascii(copied(value)).replace(directory, "").encode()) & 0xFFFF


def attributes(value: object) -> "Any":
    """An ordinary access would load a lazy module."""
    try:
        return vars(value) if issubclass(type(value), type) else object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}


def lookup(name: str, module: str) -> object:
    """Of `variable` or `variable.attribute`."""
    variable, _, attribute = name.partition(".")
    value = attributes(sys.modules.get(module)).get(variable, ...)
    return attributes(value).get(attribute, ...) if attribute else value


class State:
    """On the worker."""

    def __init__(self, whole: bool) -> None:
        self._directory, self._whole = os.getcwd(), whole
        # The client's checksums by module and name, the modules that are still to be compared, and what was equal after the import.
        self.checksums: dict[str, dict[str, int]] = {}
        self.unchecked: set[str] = set()
        self._equal: set[tuple[str, str, int]] = set()

    def note_import(self, module: str) -> None:
        self._equal.update(it for it, is_equal in self._compared(module) if is_equal)
        self.unchecked.add(module)

    def _compared(self, module: str) -> "list[tuple[tuple[str, str, int], bool]]":
        known = self.checksums.get(module, {}).items() if module in sys.modules else ()
        return [((module, name, it), it == checksum(lookup(name, module), self._directory, self._whole)) for name, it in known]

    def differences(self) -> "list[str]":
        """The variables that were as on the client neither after the import nor after the task that followed."""
        modules, self.unchecked = self.unchecked, set()
        return [f"{it[0]}.{it[1]}" for name in modules for it, is_equal in self._compared(name) if not (is_equal or it in self._equal)]
