"""cloudpickle, without its surprises for a client that keeps running."""

import functools
import io
import marshal
import pickle
import pkgutil
import sys
from types import CodeType
from typing import IO, Any

import cloudpickle

# `from random import random` is a method of one of these. With a copy of its state, all tasks would draw the same numbers.
GLOBAL_GENERATORS = {"Random": ("random", "_inst"), "RandomState": ("numpy.random.mtrand", "_rand")}


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, value: object) -> object:
        if isinstance(value, CodeType):
            # Tracebacks need the name of the file, which cloudpickle replaces.
            return marshal.loads, (marshal.dumps(value),)
        if isinstance(value, functools._lru_cache_wrapper) and value.__module__ == "__main__":
            # It would be pickled by its name, which the worker does not have.
            settings = value.cache_parameters()
            return functools.lru_cache(settings["maxsize"], settings["typed"]), (value.__wrapped__,)
        place = GLOBAL_GENERATORS.get(type(value).__name__)
        if place and value is getattr(sys.modules.get(place[0]), place[1], None):
            return pkgutil.resolve_name, (":".join(place),)
        return super().reducer_override(value)


class _Unpickler(pickle.Unpickler):
    """Leaves the classes of this process alone. cloudpickle would replace their methods by the copies that come back."""

    _own_classes: set[type] | None = None

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if not module.startswith("cloudpickle"):
            return found
        if self._own_classes is None:
            self._own_classes = set(cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS)
        own = self._own_classes
        return (lambda cls, state: cls if cls in own else found(cls, state)) if name == "_class_setstate" else found


def dumps(value: object, what: str) -> bytes:
    file = io.BytesIO()
    try:
        _Pickler(file).dump(value)
    except Exception as error:
        raise pickle.PicklingError(f"cannot pickle {what}: {error}") from error
    return file.getvalue()


def load(source: IO[bytes] | bytes) -> Any:
    return _Unpickler(io.BytesIO(source) if isinstance(source, bytes) else source).load()
