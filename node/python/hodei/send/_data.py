"""Stores large data once, addressed by its content.

The pickler writes each large buffer, such as a NumPy array's, with a separate `write` call. `Pickled` can therefore cut the buffer out and
name it by its hash, wherever it occurs in the arguments. On the worker, `_loading` reassembles the pickle.

Data that many tasks need goes into a pack, which is any bundle of a job except the last. An agent unpacks packs once per warm process, and
the last bundle once per task. A warm map has one pack, and the arrays of an executor share their packs.
"""

import hashlib
import marshal
import pickle
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping

from ..api._bundles import Bundle
from ..worker._loading import DATA, PARTS

# A write of this size counts as large data. The threshold is above pickle's frame size, because a frame holds many small objects.
LARGE_BYTES = 256 << 10
# A job may have eight bundles. `send` takes two, and the runner and the calls take one each.
MAX_PACKS = 4
# Every task of a map unpacks all shared data, so data is shared only if at least one in this many tasks uses it.
MAX_TASKS_PER_USE = 8


class Pickled:
    """A file for a pickler to write to, which keeps large buffers apart in `data`.

    Those buffers are not copied, so they change when the pickled objects change.
    """

    def __init__(self) -> None:
        self.data: dict[str, memoryview] = {}
        # The size of the pickle without the large buffers.
        self.size = 0
        # The packages outside the standard library whose classes and functions the pickle refers to.
        self.packages: set[str] = set()
        self._parts: list[bytes | str] = []

    def write(self, part: bytes) -> None:
        view = pickle.PickleBuffer(part).raw()
        if len(view) < LARGE_BYTES:
            self._parts.append(bytes(view))
            self.size += len(view)
        else:
            name = hashlib.sha256(view).hexdigest()
            self._parts.append(name)
            self.data[name] = view

    def content(self, without: Container[str] = ()) -> bytes:
        """Returns the bytes to store. The buffers named in `without` are stored elsewhere, and appear only by name."""
        parts = [self.data[part] if isinstance(part, str) and part not in without else part for part in self._parts]
        return PARTS + marshal.dumps(parts) if any(isinstance(part, str) for part in parts) else b"".join(parts)  # type: ignore[arg-type]


def pack(files: Mapping[str, memoryview]) -> Bundle:
    return Bundle((path, bytes(view)) for path, view in files.items())


def chunk_files(
    directory: str, tasks: int, pickled: Callable[[int], Pickled], common: dict[str, memoryview]
) -> Iterator[tuple[str, bytes]]:
    """Yields the path and content of each task's chunk, and adds the data that the chunks share to `common`.

    A chunk with large data is pickled twice, first to count the uses of its data, so that only one chunk is in memory at a time.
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
    """The bundles with the large data of an executor's calls. A pack lives while a call needs it, or while it is the most recently used."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_name: weakref.WeakValueDictionary[str, Bundle] = weakref.WeakValueDictionary()
        self._newest: tuple[Bundle, ...] = ()

    def of(self, data: dict[str, memoryview]) -> tuple[Bundle, ...]:
        """Returns bundles that together contain all of `data`. Data that is in no pack yet goes into a new one."""
        if not data:
            return ()

        with self._lock:
            found = {name: known for name in data if (known := self._by_name.get(name))}
            # If the data is spread over too many packs, repack all of it into one.
            if len(set(found.values())) + (len(found) < len(data)) > MAX_PACKS:
                found = {}
            if new := [name for name in data if name not in found]:
                found |= dict.fromkeys(new, pack({f"{DATA}/{name}": data[name] for name in new}))
                self._by_name.update(found)
            self._newest = tuple(dict.fromkeys(found[name] for name in data))
            return self._newest
