"""On the client: computes checksums of the variables in the user's modules, and detects changes while an executor is open."""

import inspect
import os
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType

from ..send._environment import BACKOFF_FACTOR
from ..send._sources import recorder
from ._state import UNCACHED, Opaque, attributes, checksum, copied, lookup

# Checks up to this many seconds are repeated without delay. After a slower check, the delay is `BACKOFF_FACTOR` times the extra time.
QUICK_CHECK_SECONDS = 0.01


class Variables:
    """The checksums of the variables in the user's modules, which workers compare with their own.

    A variable that is listed in `volatile` gets a checksum that matches no value, and is not watched for changes.
    """

    def __init__(self, modules: list[str], volatile: set[tuple[str, str]], own: list[str]) -> None:
        self._namespaces = {module: attributes(sys.modules.get(module)) for module in modules}
        self._values: dict[tuple[str, str], object] = {}
        self.checksums: dict[str, dict[str, int]] = {}
        # The time at which each variable's checksum is due to be computed again.
        self._due: dict[tuple[str, str], float] = {}
        self._directory = ""
        self._own = own
        with suppress(OSError):
            self._directory = os.getcwd()

        for name, module in [(name, it) for it in modules for name in self._names(it)]:
            value = lookup(name, module)
            is_volatile = (name, module) in volatile
            self.checksums.setdefault(module, {})[name] = -1 if is_volatile else self._checksum(name, module)
            if not is_volatile:
                self._values[name, module] = value if type(value) is FunctionType else copied(value)

    def changed(self) -> set[tuple[str, str]]:
        """Returns the name and the module of each variable that has changed."""
        # This method runs for every call, so start with a cheap comparison of each value with its copy.
        changed = set()
        for key, old in self._values.items():
            name, module = key
            new = self._namespaces[module].get(name) if name.isidentifier() else lookup(name, module)
            if new is not old and not _is_same(new, old):
                changed.add(key)

        due = [key for key, at in self._due.items() if at <= time.monotonic()]
        return changed | {(name, module) for name, module in due if self._checksum(name, module) != self.checksums[module][name]}

    def _checksum(self, name: str, module: str) -> int:
        start = time.thread_time()
        found = checksum(lookup(name, module), self._directory, self._own)
        self._due[name, module] = time.monotonic() + BACKOFF_FACTOR * (time.thread_time() - start - QUICK_CHECK_SECONDS)
        return found

    def _names(self, module: str) -> Iterator[str]:
        """Yields the names to compare in a module, in the forms that `lookup` accepts."""
        for variable, value in list(self._namespaces[module].items()):
            kind = type(value)
            if str(variable).startswith("__") or not str(variable).isidentifier() or issubclass(kind, ModuleType | BuiltinFunctionType):
                continue

            is_class = issubclass(kind, type)
            owner = attributes(value if is_class else kind).get("__module__")
            if not is_class and owner != "typing":
                yield variable

            # A class that this module defines is compared by its attributes.
            own = list(attributes(value)) if is_class and owner == module else []
            yield from (f"{variable}.{name}" for name in own if not name.endswith("_"))
            if own and b"__subclasses__" in recorder.source(module):
                yield f"{variable}.__subclasses__"

            # A cached function without parameters is compared by its cached result.
            wrapped = attributes(value).get("__wrapped__")
            if type(wrapped) is FunctionType and _takes_nothing(wrapped.__code__) and lookup(f"{variable}()", module) is not UNCACHED:
                yield f"{variable}()"


def _takes_nothing(code: CodeType) -> bool:
    return not (code.co_argcount or code.co_kwonlyargcount or code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS))


def _is_same(value: object, old: object) -> bool:
    try:
        return type(old) in (type(value), Opaque) and old == value
    except Exception:
        # Comparing a value that contains a NumPy array can raise an exception.
        return False
