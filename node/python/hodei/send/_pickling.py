"""Adapts cloudpickle to a long-running client, for which a silent copy of a class, a generator or a mapped file would be wrong."""

import functools
import io
import marshal
import pickle
import pkgutil
import sys
import uuid
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from types import BuiltinFunctionType, CellType, CodeType, FunctionType
from typing import IO, Any, NamedTuple

import cloudpickle

from ..worker import _loading
from ._data import LARGE_BYTES, Pickled

# The global random generators, which are pickled by name. If their state were copied, all tasks would draw the same numbers.
GLOBAL_GENERATORS = {"Random": ("random", "_inst"), "RandomState": ("numpy.random.mtrand", "_rand")}
ON_EVERY_WORKER = sys.stdlib_module_names | {"__main__", "cloudpickle"}
# A collection of at least this many `ATOMS` can be pickled separately, because it refers to no other object.
MIN_COLLECTION = 1000
ATOMS = {str, bytes, int, float, bool, type(None)}
ALWAYS_SHARED = (*_loading.DEFINITIONS, CodeType, BuiltinFunctionType, functools._lru_cache_wrapper, str, bytes)
# The search for large collections slows pickling down, so it gives up after this many objects.
MAX_SEARCHED = 20_000


class Held(NamedTuple):
    """The objects that a worker process already has from its initializer, so that calls need not send them again."""

    # The memo of the initializer's pickler. It maps the id of an object to its memo number and the object itself.
    objects: dict[int, tuple[int, object]]
    # The globals that only the worker can set, each as the id of its namespace and its name.
    variables: set[tuple[int, str]]


class _Shared:
    """A placeholder for the value of a function's variable. The worker substitutes the held object with this memo number."""

    def __init__(self, number: int) -> None:
        self.number = number


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: Pickled, held: Held | None = None) -> None:
        super().__init__(file)
        self._packages = file.packages
        self._held = held

    def reducer_override(self, value: Any) -> object:
        if isinstance(value, (type, FunctionType)) and (package := str(value.__module__).partition(".")[0]) not in ON_EVERY_WORKER:
            self._packages.add(package)

        if isinstance(value, CodeType):
            # Marshal keeps the code's file name, which tracebacks need and cloudpickle would replace.
            return marshal.loads, (marshal.dumps(value),)
        if isinstance(value, functools._lru_cache_wrapper) and value.__module__ == "__main__":
            # A cached function is normally pickled by name, but the worker cannot import the user's script.
            settings = value.cache_parameters()
            return functools.lru_cache(settings["maxsize"], settings["typed"]), (value.__wrapped__,)
        if issubclass(type(value), Future):
            raise TypeError("a future cannot be pickled: pass its result()")

        kind = type(value).__name__
        place = GLOBAL_GENERATORS.get(kind)
        if place and value is getattr(sys.modules.get(place[0]), place[1], None):
            return pkgutil.resolve_name, (":".join(place),)

        if kind in ("ndarray", "memmap") and (numpy := sys.modules.get("numpy")) and _is_mapped(value, numpy):
            # Send a memory-mapped array as a read-only copy. A write would otherwise seem to succeed without reaching the file.
            return numpy.ndarray.view, (numpy.array(value), type(value)), False, None, None, numpy.ndarray.setflags

        if isinstance(value, type) and value.__module__ == "__main__":
            _track_by_name(value)
        reduced = super().reducer_override(value)
        return _for_sharing(value, reduced, self._held) if self._held else reduced


def _for_sharing(value: Any, reduced: Any, held: Held) -> object:
    """Adjusts how functions and cells are pickled for a process with an initializer.

    Closures keep sharing their cells, which cloudpickle would copy for each function. Functions omit the globals in `held.variables`.
    """

    def shared(content: object) -> object:
        return _Shared(held.objects[id(content)][0]) if id(content) in held.objects else content

    if isinstance(value, CellType):
        try:
            return cloudpickle.cloudpickle._make_empty_cell, (), (None, {"cell_contents": shared(value.cell_contents)})
        except ValueError:
            return cloudpickle.cloudpickle._make_empty_cell, ()

    if isinstance(value, FunctionType) and reduced is not NotImplemented:
        make, arguments, (attributes, slots), *rest = reduced
        variables = {name: shared(it) for name, it in slots["__globals__"].items() if (id(value.__globals__), name) not in held.variables}
        return make, (*arguments[:-1], value.__closure__), (attributes, {**slots, "__globals__": variables, "__closure__": None}), *rest
    return reduced


class _ReferringPickler(Pickler):
    """Refers to the objects that the worker holds by their memo numbers.

    A held mutable object that is passed directly, not through a function's variable, is sent as its number together with a copy.
    """

    # The object whose copy is pickled next. It must not be replaced by its number a second time.
    _copied: object = None

    def persistent_id(self, value: Any) -> object:
        if type(value) is _Shared:
            return value.number
        if not (found := self._held and self._held.objects.get(id(value))):
            return None

        if isinstance(value, ALWAYS_SHARED) or type(value) is object:
            return found[0]
        if isinstance(value, _loading.IMMUTABLE) or value is self._copied:
            self._copied = None
            return None
        self._copied = value
        return [found[0], value]


class _CollectingPickler(_ReferringPickler):
    """Pickles each large collection of atoms separately, so that its bytes are the same in every call and can be stored once."""

    def __init__(self, file: Pickled, held: Held | None) -> None:
        super().__init__(file, held)
        self._searched = 0
        # By id, each collection's persistent id and the collection itself. The reference keeps Python from reusing the id.
        self._collections: dict[int, tuple[tuple[int, bytes], object]] = {}

    def persistent_id(self, value: Any) -> object:
        self._searched += 1
        if self._searched > MAX_SEARCHED:
            raise OverflowError

        if self._held and (number := super().persistent_id(value)) is not None:
            return number
        if type(value) not in (list, tuple, set, frozenset, dict) or len(value) < MIN_COLLECTION:
            return None

        if id(value) not in self._collections:
            if not (ATOMS.issuperset(map(type, value)) and (type(value) is not dict or ATOMS.issuperset(map(type, value.values())))):
                return None
            self._collections[id(value)] = (len(self._collections), pickle.dumps(value, pickle.HIGHEST_PROTOCOL)), value
        return self._collections[id(value)][0]


def _is_mapped(array: Any, numpy: Any) -> bool:
    """Returns whether the array is a view of a memory-mapped file. A copy-on-write mapping does not count."""
    while isinstance(array, numpy.ndarray):
        if isinstance(array, numpy.memmap) and array.mode:
            return bool(array.mode != "c")
        array = array.base
    return False


def _script_class(qualified_name: str) -> type | None:
    """Returns the class with this name in the user's script or notebook, if there is one."""
    found: object = sys.modules.get("__main__")
    for name in qualified_name.split("."):
        found = getattr(found, name, None)
    return found if isinstance(found, type) and (found.__module__, found.__qualname__) == ("__main__", qualified_name) else None


def _track_by_name(cls: type) -> None:
    """Adds a class's name to the id that cloudpickle sends with it, so that `_BindingUnpickler` can recognize the class in results."""
    tracker = cloudpickle.cloudpickle
    with tracker._DYNAMIC_CLASS_TRACKER_LOCK:
        if ":" not in tracker._DYNAMIC_CLASS_TRACKER_BY_CLASS.get(cls, "") and _script_class(cls.__qualname__) is cls:
            id = tracker._DYNAMIC_CLASS_TRACKER_BY_CLASS[cls] = f"{uuid.uuid4().hex}:{cls.__qualname__}"
            tracker._DYNAMIC_CLASS_TRACKER_BY_ID[id] = cls


class _BindingUnpickler(_loading.Unpickler):
    """Resolves a class of `__main__` to this process's class of the same name, if there is one, as plain pickle does."""

    def adapt(self, name: str, found: Any) -> Any:
        own = self.own_classes

        def make_class(*arguments: Any) -> Any:
            if (cls := _script_class((arguments[-2] or "").partition(":")[2])) is None:
                return found(*arguments)
            own.add(cls)
            return cls

        return make_class if name in ("_make_skeleton_class", "_make_skeleton_enum") else super().adapt(name, found)


@contextmanager
def errors_naming(what: str) -> Iterator[None]:
    """Turns any error in the block into a `PicklingError` that names `what`."""
    try:
        yield
    except Exception as error:
        raise pickle.PicklingError(f"cannot pickle {what}: {error}") from error


def dump(value: object, what: str, held: Held | None = None, *, find_collections: bool = False) -> Pickled:
    """Pickles a value, which errors call `what`. With `find_collections`, large collections of atoms are also cut out as data."""
    pickled = Pickled()
    with errors_naming(what):
        (_ReferringPickler if held else Pickler)(pickled, held).dump(value)
        if find_collections and pickled.size >= LARGE_BYTES:
            with suppress(OverflowError):
                again = Pickled()
                _CollectingPickler(again, held).dump(value)
                return again
    return pickled


def raise_for_unpicklable(parts: Iterable[tuple[str, object]], held: Held | None = None) -> None:
    """Narrows down a failure of `dump`: raises the error of the first of the named parts that cannot be pickled."""
    for name, value in parts:
        try:
            dump(value, f"{name} ({type(value).__name__})", held)
        except pickle.PicklingError as error:
            raise error from None


def load(source: IO[bytes] | bytes, *, bind: bool = True) -> Any:
    """Unpickles a value. With `bind`, the script's classes resolve to this process's own, and otherwise stay the copies that were sent."""
    file = io.BytesIO(source) if isinstance(source, bytes) else source
    return (_BindingUnpickler if bind else _loading.Unpickler)(file, _loading.copied_classes()).load()
