"""The rounds of a map. A round is one array: `start_round` submits it, and `Reader` downloads its results."""

import io
import math
import pickle
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ..api import _downloads, _options
from ..api._bundles import Bundle
from ..api._connection import Connection, Json
from ..api._options import CallOptions
from ..send import _data, _pickling
from ..worker import _loading, _runner
from . import _arrays, _breaker, _manifest, _pins, _sizing
from ._batch import OPEN, Batch, Chunk
from ._manifest import Items, Manifest
from ._output import Output
from ._runtime import Runtime

# Each array of a map has two labels: the map's random id, and the number of the array's round, starting at 0.
MAP_LABEL = "python.map"
ROUND_LABEL = "python.round"
# Input chunks are downloaded one at a time, up to this many. If more are needed, all chunks are downloaded in one request.
MAX_SINGLE_INPUTS = 100


class Round:
    """One array of a map: the first run, or a retry."""

    def __init__(self, connection: Connection, batch: Batch, manifest: Manifest) -> None:
        self.connection = connection
        self.batch = batch
        self.manifest = manifest
        self.output = Output(batch)
        self.chunksize = manifest.chunksize
        # The indexes, within the whole map, of this round's items.
        self.indexes: Sequence[int] = manifest.items.indexes or range(manifest.items.count)
        self._offsets = {index: offset for offset, index in enumerate(manifest.items.indexes or ())}
        self._items: tuple[tuple[int, bool], list[Any]] = ((-1, False), [])
        self._single_inputs = 0
        self._all_inputs: TemporaryDirectory[str] | None = None

    def place(self, index: int) -> tuple[int, int] | None:
        """Returns the task that has the item with this index, and the item's position in the task. Returns None if the round lacks it."""
        offset = self._offsets.get(index) if self._offsets else index
        return None if offset is None else divmod(offset, self.chunksize)

    def indexes_of(self, task: int) -> Sequence[int]:
        return self.indexes[task * self.chunksize : (task + 1) * self.chunksize]

    def count_open(self) -> int:
        """Returns the number of items whose task has not ended."""
        states = self.batch.states
        # The last chunk may be shorter than the others.
        absent = len(states) * self.chunksize - len(self.indexes) if states[-1] == OPEN else 0
        return 0 if self.batch.is_over else states.count(OPEN) * self.chunksize - absent

    def item(self, task: int, at: int, use_current_classes: bool) -> Any:
        """Downloads and unpickles the argument of one call. The most recent chunk is cached."""
        items = self._items
        if items[0] != (task, use_current_classes):
            chunk = io.BytesIO(self._read_input(f"{_runner.CHUNKS}/{task}"))
            whole = _loading.whole(chunk, lambda path: io.BytesIO(self.batch.read_input(path)))
            items = self._items = ((task, use_current_classes), _pickling.load(whole, use_current_classes=use_current_classes))
        return items[1][at]

    def _read_input(self, path: str) -> bytes:
        self._single_inputs += 1
        if self._single_inputs <= MAX_SINGLE_INPUTS:
            return self.batch.read_input(path)

        if not self._all_inputs:
            directory = TemporaryDirectory()
            params = {"inputs": True, "pattern": _runner.CHUNKS}
            weakref.finalize(self, directory.cleanup)
            _downloads.download(self.connection, f"/jobs/{self.batch.id}/files", params, Path(directory.name))
            self._all_inputs = directory
        return Path(self._all_inputs.name, path).read_bytes()


class Reader:
    """Downloads the result chunks of a round, and prefetches the next few in background threads."""

    def __init__(self, round: Round, read_ahead: int) -> None:
        self._round = round
        self._read_ahead = read_ahead
        self._chunks: dict[int, Future[Chunk]] = {}
        self._current: tuple[int, Chunk] | None = None

    def chunk(self, task: int) -> Chunk:
        if (current := self._current) and current[0] == task:
            return current[1]

        batch = self._round.batch
        started = self._chunks.pop(task, None)
        ahead = range(task + 1, min(task + 1 + self._read_ahead, len(batch.states)))
        self._chunks = {later: self._chunks.get(later) or self._start(later) for later in ahead if batch.states[later] != OPEN}

        chunk = started.result() if started else Chunk(self._round.connection, batch, task)
        self._current = (task, chunk)
        return chunk

    def _start(self, task: int) -> Future[Chunk]:
        future: Future[Chunk] = Future()

        def download() -> None:
            try:
                future.set_result(Chunk(self._round.connection, self._round.batch, task))
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=download, name="hodei-download", daemon=True).start()
        return future


def next_round_spec(info: Json, options: CallOptions) -> Json:
    """Returns the job file on which the retry of an array is based. If an option is None, its earlier setting is removed."""
    base = {key: value for key, value in info["spec"].items() if key not in ("omitted", "array", "depends_on", "start_at")}
    base["array"] = {key: info["spec"]["array"][key] for key in ("max_parallel", "max_fails")}
    base["labels"] = {**base["labels"], ROUND_LABEL: str(int(base["labels"][ROUND_LABEL]) + 1)}
    return _options.without(base, [name for name, value in options.items() if value is None])


def pickled_function(function: Callable[..., Any], spread: bool, runtime: Runtime) -> bytes:
    if not callable(function):
        raise TypeError(f"function: expected a callable, not {type(function).__name__}")
    return _pickling.dump((function, spread), "the function or something that it refers to", runtime.held).content()


def start_round(
    connection: Connection,
    function: bytes,
    items: list[Any],
    *,
    selection: Items,
    runtime: Runtime,
    spec: Json,
    chunksize: int | None,
    keep_running: bool,
    idempotency_key: str = "",
) -> Round:
    """Splits the items into chunks, and submits them as one round of a map.

    `selection` says which of the map's items these are. If `keep_running` is set, the round outlives this process.
    """
    spec = runtime.job_file(spec)
    items_per_task = _options.positive("chunksize", chunksize) or _sizing.default_chunksize(connection, len(items), spec)
    # An empty map still gets one task, so that `attach` can find it by name.
    task_count = math.ceil(len(items) / items_per_task) or 1
    if task_count > _arrays.MAX_TASKS:
        raise ValueError(f"chunksize: expected at least {math.ceil(len(items) / _arrays.MAX_TASKS)} for {len(items)} items")

    # The distinct sets of packages that the chunks need.
    package_sets: set[frozenset[str]] = set()

    def pickle_chunk(task: int) -> _data.Pickled:
        part = slice(task * items_per_task, (task + 1) * items_per_task)
        try:
            chunk = _pickling.dump(items[part], "an item")
        except pickle.PicklingError:
            # Pickle the items one by one, so that the error names the item at fault.
            indexes = (selection.indexes or range(selection.count))[part]
            _pickling.raise_for_unpicklable((f"an item, at index {index}", item) for index, item in zip(indexes, items[part], strict=True))
            raise

        package_sets.add(frozenset(chunk.packages))
        return chunk

    sent_bundles = runtime.environment.bundles()
    with _pins.for_array(connection, runtime, spec, sent_bundles) as spec:
        manifest = runtime.manifest(selection, items_per_task)
        call_bundles, manifest = _call_bundles(function, task_count, pickle_chunk, manifest, is_warm="warm" in spec)

        # `_call_bundles` has called `pickle_chunk` for every task, so `package_sets` is complete.
        chunks_need_different_packages = len(package_sets) > 1
        if chunks_need_different_packages and not spec.get("array", {}).get("max_fails"):
            # By default, the array is cancelled if no worker can load a chunk. Chunks with other packages may still succeed, so allow
            # any number of failures.
            spec = _options.merged(spec, {"array": {"max_fails": _arrays.MAX_TASKS}})

        runtime_bundle = runtime.bundle_for(spec, runtime.version, runtime.environment.inputs)
        bundles = [*sent_bundles, runtime_bundle, *call_bundles]
        info = _arrays.submit(connection, spec, task_count, bundles, keep_running=keep_running, idempotency_key=idempotency_key)

    batch = Batch(connection, info, cancel_on_interrupt=not keep_running, sent=runtime.environment.sent)
    if not keep_running:
        # Cancel the round when the connection is closed.
        connection.defer(batch._abandon)
    if manifest.has_initializer:
        _breaker.watch(batch)
    return Round(connection, batch, manifest)


def _call_bundles(
    function: bytes, task_count: int, pickle_chunk: Callable[[int], _data.Pickled], manifest: Manifest, *, is_warm: bool
) -> tuple[list[Bundle], Manifest]:
    """Packs the function, the chunks and the manifest. Returns the bundles, and the manifest with the new number of bundles.

    In a warm map, large shared data gets a separate bundle. The agent unpacks that bundle once per process instead of once per task.
    """
    # The function is never split into parts, so that older releases can read it for a retry.
    common = {_runner.FUNCTION: memoryview(function)}
    packs: list[Bundle] = []

    def files() -> Iterator[tuple[str, bytes]]:
        nonlocal manifest
        yield from _data.chunk_files(_runner.CHUNKS, task_count, pickle_chunk, common)

        if is_warm and sum(map(len, common.values())) >= _data.LARGE_BYTES:
            packs.append(_data.pack(common))
            manifest = replace(manifest, own_bundles=manifest.own_bundles + 1)
        else:
            yield from ((path, bytes(view)) for path, view in common.items())
        yield _manifest.PATH, manifest.encode()

    chunks = Bundle(files())
    return [*packs, chunks], manifest
