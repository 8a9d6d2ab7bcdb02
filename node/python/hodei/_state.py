"""The variables of the user's modules, which a worker imports anew. This module travels with the runner.

What the client has certainly changed is carried over (`_sources.Variables`). All others are compared by digest, and a difference only
warns, because it may be a cache or depend on the machine.
"""

import marshal
import os
import sys
import zlib

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType
    from typing import Any

    # A module, a variable and perhaps a key (`...` for a list's content), the digest of the value to replace, and the new one.
    Change = tuple[str, tuple[Any, ...], int, Any]

SCALARS = (type(None), bool, int, float, str, bytes)
# Marshal can write both.
ABSENT, WITHHELD = StopIteration, ...
MAX_SIZE = 5000
USES = "getattribute str repr format fspath bool len iter hash eq ne lt gt le ge add radd mul mod rtruediv getitem contains int float call"
ADVICE = "the client has changed {} to a value that may be secret or is not plain: pass it as an argument, or set it in an initializer"


class Opaque:
    """Equals each object of the same type, and for containers of the same length."""

    def __init__(self, value: "Any") -> None:
        self._kind, self._size = type(value), len(value) if issubclass(type(value), (dict, list, set, str)) else None

    def __eq__(self, other: "Any") -> bool:
        return type(other) is self._kind and (self._size is None or self._size == len(other))

    def __repr__(self) -> str:
        return f"<{self._kind.__name__} {self._size}>"


def copied(value: "Any", leaf: "Callable[[Any], object] | None" = None, size: int = MAX_SIZE) -> "Any":
    """Copies small plain containers. `leaf` replaces all else in them."""
    if (kind := type(value)) in (list, tuple) and len(value) < size:
        return kind([copied(it, leaf, size // (len(value) + 1)) for it in value])
    if kind is dict and len(value) < size and all(type(key) in SCALARS for key in list(value)):
        return {key: copied(it, leaf, size // (len(value) + 1)) for key, it in list(value.items())}
    is_plain = kind in SCALARS and sys.getsizeof(value) < (MAX_SIZE if kind is not int else 1000)
    return leaf(value) if leaf else value if is_plain else Opaque(value)


def checksum(value: object, directory: str = "") -> int:
    """It is short, because the value may be secret. Paths count from `directory`."""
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
    value = attributes(sys.modules.get(module)).get(variable, ABSENT)
    return attributes(value).get(attribute, ABSENT) if attribute else value


def _exchange(changes: "list[Change]") -> "list[Change]":
    """Makes those changes whose variable a call has not set, and returns the ones that undo them."""
    undoing = []
    for module, path, expected, new in changes:
        holder, key = lookup(path[0], module) if path[1:] else attributes(sys.modules.get(module)), path[-1]
        if type(holder) is list and key is ... and checksum(holder) == expected:
            undoing.append((module, path, checksum(new), holder[:]))
            holder[:] = new
        elif type(holder) is dict and key is not ... and checksum(old := holder.get(key, ABSENT)) == expected:
            undoing.append((module, path, checksum(new), old))
            holder[key] = new
            if new is ABSENT:
                del holder[key]
    return undoing


class State:
    """On the worker. `carried` has each module's changes, and `refuse` fails the item."""

    def __init__(self, carried: "dict[str, str]", refuse: "Callable[[str], object]") -> None:
        self._carried, self._refuse, self._directory, self._depth = carried, refuse, os.getcwd(), 0
        self._changes: list[Change] = []
        # The client's checksums by module and name, the modules that are still to be compared, and what was equal after the import.
        self.checksums: dict[str, dict[str, int]] = {}
        self.unchecked: set[str] = set()
        self._loading: list[str] = []
        self._equal: set[tuple[str, str, int]] = set()

    def execute(self, run: "Callable[[ModuleType], object]", module: "ModuleType", name: str) -> None:
        """A script imports first and changes then, so what a module derives from another must not see the changes."""
        self._changes, self._depth = self._changes if self._depth else _exchange(self._changes), self._depth + 1
        try:
            run(module)
            for path, expected, value in marshal.loads(bytes.fromhex(self._carried[name])) if name in self._carried else ():
                self._changes.append((name, path, expected, self._received(value, f"{name}.{path[0]}")))
            self._loading.append(name)
        finally:
            self._depth -= 1
            if not self._depth:
                self._changes, loaded, self._loading = _exchange(self._changes), self._loading, []
                self._equal.update(it for name in loaded for it, is_equal in self._compared(name) if is_equal)
                self.unchecked.update(loaded)

    def _received(self, value: object, name: str) -> object:
        uses: dict[str, object] = {f"__{use}__": lambda *_, **__: self._refuse(ADVICE.format(name)) for use in USES.split()}
        return copied(value, lambda it: type(f"withheld {name}", (), uses)() if it is WITHHELD else it)

    def _compared(self, module: str) -> "list[tuple[tuple[str, str, int], bool]]":
        known = self.checksums.get(module, {}).items() if module in sys.modules else ()
        return [((module, name, it), it == checksum(lookup(name, module), self._directory)) for name, it in known]

    def differences(self) -> "list[str]":
        """The variables that were as on the client neither after the import nor after the task that followed."""
        modules, self.unchecked = self.unchecked, set()
        return [f"{it[0]}.{it[1]}" for name in modules for it, is_equal in self._compared(name) if not (is_equal or it in self._equal)]
