"""Sends large data only once, even if many calls use it.

Suppose that 1,000 calls get the same 100 MB NumPy array as an argument. Each call's pickle would contain a copy of the array. `Pickled`
therefore cuts each large buffer out of the pickle, and leaves the buffer's hash in its place. The buffer is sent as a file with that hash
as its name. On the worker, `_loading` puts the pickle together again.

A job's input files travel in archives called *bundles*. The agent unpacks the last bundle for every task, but the earlier bundles only once
per warm process. Shared data therefore goes into an earlier bundle of its own, called a *pack*. A warm map has at most one pack. An
executor may have several, and `Packs` reuses them from call to call.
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

# A write of at least this size counts as large data. The threshold must be above pickle's frame size, because the pickler also writes a
# frame of many small objects at once.
LARGE_BYTES = 256 << 10
# A job may have eight bundles. The option `send` needs up to two, and the runner and the calls need one each. That leaves four.
MAX_PACKS = 4
# Every task of a map must unpack all shared data. So a buffer is shared only if at least one in this many tasks uses it.
MAX_TASKS_PER_USE = 8


class Pickled:
    """A file object that collects a pickle, and keeps its large buffers separately in `data`.

    This works because the pickler passes each large buffer to `write` in a call of its own. The buffers are not copied, so they change if
    the pickled objects change.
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
    """Yields the path and the content of each task's chunk. Adds the data that several chunks share to `common`.

    A chunk with large data is pickled twice. The first pass only counts how many chunks use each buffer. Keeping the pickles instead would
    hold all chunks in memory at once.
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
    """The packs that hold the large data of an executor's calls.

    A pack is kept as long as a call needs it. The packs of the most recent call are kept too, for the next call.
    """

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
