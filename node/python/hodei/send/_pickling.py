"""Pickles calls and unpickles results with cloudpickle.

cloudpickle copies some objects for which a copy gives wrong results, such as the script's classes, the global random generators and
memory-mapped arrays. The picklers here treat those objects specially.
"""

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
# A collection is pickled separately if it has at least this many items, and all of them are `ATOMS`. That is safe because atoms refer to no
# other object.
MIN_COLLECTION = 1000
ATOMS = {str, bytes, int, float, bool, type(None)}
ALWAYS_SHARED = (*_loading.DEFINITIONS, CodeType, BuiltinFunctionType, functools._lru_cache_wrapper, str, bytes)
# The search for large collections slows pickling down, so it gives up after this many objects.
MAX_SEARCHED = 20_000


class Held(NamedTuple):
    """The objects that a worker process already has from its initializer, so that calls need not send them again."""

    # The memo of the initializer's pickler. It maps the id of an object to its memo number and the object itself.
    objects: dict[int, tuple[int, object]]
    # The globals that are left out of pickles, because the initializer sets them on the worker. Each is a namespace's id and a name.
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
        # Record the packages that a worker needs to load this pickle.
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

        # Pickle a global random generator by name, so that each worker uses its own.
        type_name = type(value).__name__
        if type_name in GLOBAL_GENERATORS:
            module, attribute = GLOBAL_GENERATORS[type_name]
            if value is getattr(sys.modules.get(module), attribute, None):
                return pkgutil.resolve_name, (f"{module}:{attribute}",)

        if type_name in ("ndarray", "memmap") and (numpy := sys.modules.get("numpy")) and _is_mapped(value, numpy):
            # Send a memory-mapped array as a read-only copy. Otherwise, a write would seem to succeed but never reach the file. The last
            # item of the tuple is the state setter, so unpickling calls `setflags(False)` on the copy.
            return numpy.ndarray.view, (numpy.array(value), type(value)), False, None, None, numpy.ndarray.setflags

        if isinstance(value, type) and value.__module__ == "__main__":
            # Let the client recognize the script's class when it comes back in a result.
            _track_by_name(value)

        # If workers have an initializer, let the pickle refer to the objects that they already hold.
        reduced = super().reducer_override(value)
        return _for_sharing(value, reduced, self._held) if self._held else reduced


def _for_sharing(value: Any, reduced: Any, held: Held) -> object:
    """Adjusts how a function or a closure cell is pickled for a process with an initializer.

    Closures that share a cell on the client also share it on the worker. cloudpickle alone would give each closure its own copy. The
    globals in `held.variables` are left out of a function's pickle.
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
    """A pickler that writes a memo number in place of each object that the worker already holds.

    If such an object is mutable and is passed as an argument, a copy is sent along with the number. `_loading.Script` chooses between the
    two.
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
    """A pickler that pickles each large collection of atoms separately.

    The collection then has the same bytes in every call, so it can be stored once as large data.
    """

    def __init__(self, file: Pickled, held: Held | None) -> None:
        super().__init__(file, held)
        self._searched = 0
        # Maps a collection's `id` to its persistent id and to the collection itself. Holding the collection keeps Python from reusing the
        # `id`.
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
    """An unpickler that uses this process's own class in place of a copied class of `__main__`, as plain pickle does."""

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
    """Pickles a value. `what` describes the value in error messages.

    If `find_collections` is set, large collections of atoms are stored separately, like large buffers.
    """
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
    """Finds out which part of a value made `dump` fail. Pickles each named part, and raises the first error."""
    for name, value in parts:
        try:
            dump(value, f"{name} ({type(value).__name__})", held)
        except pickle.PicklingError as error:
            raise error from None


def load(source: IO[bytes] | bytes, *, use_current_classes: bool = True) -> Any:
    """Unpickles a value.

    If `use_current_classes` is set, a class of the user's script resolves to this process's class of the same name. Otherwise, the class
    is loaded as it was sent.
    """
    file = io.BytesIO(source) if isinstance(source, bytes) else source
    return (_BindingUnpickler if use_current_classes else _loading.Unpickler)(file, _loading.copied_classes()).load()
