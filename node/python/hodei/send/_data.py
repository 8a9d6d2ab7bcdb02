"""Large data is stored once, by content.

The pickler writes each large buffer, such as that of an array, with a call of its own. So `Pickled` can cut it out and name it by its
hash, wherever it is in the arguments. `_loading` puts the pickle together again.

What many tasks need goes into a pack: a bundle before the last one of their job. An agent unpacks those once for each warm process, and
the last one for each task. A warm map has one pack, and many arrays of an executor name the same packs.
"""

import hashlib
import marshal
import pickle
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping

from ..api._files import Bundle
from ..worker._loading import DATA, PARTS

# More than a frame of a pickle, which has many small objects.
LARGE_BYTES = 256 << 10
# A job has eight bundles: two for `send`, those for the runner and the calls, and these.
MAX_PACKS = 4
# Every task of a map unpacks all shared data. So data is shared only if one of so many tasks needs it.
MAX_TASKS_PER_USE = 8


class Pickled:
    """The file that a pickler writes to. Its `data` is not copied, and changes with the objects that were pickled."""

    def __init__(self) -> None:
        self.data: dict[str, memoryview] = {}
        # Of all but the data.
        self.size = 0
        # The packages whose classes and functions it names, but for the standard library.
        self.packages: set[str] = set()
        self._parts: list[bytes | str] = []

    def write(self, part: bytes) -> None:
        view = pickle.PickleBuffer(part).raw()
        if len(view) < LARGE_BYTES:
            self._parts.append(bytes(view))
            self.size += len(view)
        else:
            self._parts.append(name := hashlib.sha256(view).hexdigest())
            self.data[name] = view

    def content(self, without: Container[str] = ()) -> bytes:
        """What to store, if the data with these names is stored elsewhere."""
        parts = [self.data[part] if isinstance(part, str) and part not in without else part for part in self._parts]
        return PARTS + marshal.dumps(parts) if any(isinstance(part, str) for part in parts) else b"".join(parts)  # type: ignore[arg-type]


def pack(files: Mapping[str, memoryview]) -> Bundle:
    return Bundle((path, bytes(view)) for path, view in files.items())


def chunk_files(
    directory: str, tasks: int, pickled: Callable[[int], Pickled], common: dict[str, memoryview]
) -> Iterator[tuple[str, bytes]]:
    """The chunk of each task. Adds the files with the data that they share to `common`.

    Chunks with data are pickled twice, so that only one is in memory.
    """
    uses: Counter[str] = Counter()
    with_data = []
    for task in range(tasks):
        chunk = pickled(task)
        if chunk.data and tasks > 1:
            uses.update(chunk.data.keys())
            with_data.append(task)
        else:
            yield f"{directory}/{task}", chunk.content()

    shared = {name for name, count in uses.items() if count > 1 and count * MAX_TASKS_PER_USE >= tasks}
    for task in with_data:
        chunk = pickled(task)
        common.update((f"{DATA}/{name}", view) for name, view in chunk.data.items() if name in shared)
        yield f"{directory}/{task}", chunk.content(shared)


class Packs:
    """The bundles with the data of an executor's calls. One lasts as long as a call needs it, or the newest call with data did."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_name: weakref.WeakValueDictionary[str, Bundle] = weakref.WeakValueDictionary()
        self._newest: tuple[Bundle, ...] = ()

    def of(self, data: dict[str, memoryview]) -> tuple[Bundle, ...]:
        """Bundles that have all this data. What is in none yet becomes a new one."""
        if not data:
            return ()
        with self._lock:
            found = {name: known for name in data if (known := self._by_name.get(name))}
            if len(set(found.values())) + (len(found) < len(data)) > MAX_PACKS:
                found = {}
            if new := [name for name in data if name not in found]:
                found |= dict.fromkeys(new, pack({f"{DATA}/{name}": data[name] for name in new}))
                self._by_name.update(found)
            self._newest = tuple(dict.fromkeys(found[name] for name in data))
            return self._newest
