"""`map` and its results.

A map is a chain of arrays, called rounds. The first round has all items, and each retry has the items that failed before. The manifest of a
round names its items and the previous round, so any process can rebuild the chain. `Results` queries the cluster only when it is read, and
holds only the chunks that it is about to return.
"""

import importlib.util
import io
import math
import pickle
import sys
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, overload

from .._errors import Conflict, HodeiError, NotAllowed, NotFound, RemoteError, RemoteTraceback, TaskFailed, Untrusted
from ..api import _files, _jobs, _options
from ..api._connection import Connection, Json, log
from ..api._files import Bundle
from ..api._jobs import Deadline, Job
from ..api._options import CallOptions, Sendable
from ..send import _data, _pickling
from ..worker import _loading, _runner
from . import _batch, _breaker, _manifest, _pins, _sizing
from ._batch import OPEN, SUCCEEDED, Batch, Chunk, Outcome
from ._manifest import Items, Manifest
from ._output import POLL_INTERVAL, Output
from ._runtime import Runtime

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

# Each array of a map has two labels: the map's random id, and the number of the array's round, starting at 0.
MAP_LABEL = "python.map"
ROUND_LABEL = "python.round"
# The number of chunks that are downloaded ahead of the one being read.
READ_AHEAD = 4
# After this many downloads of single input chunks, all input chunks are downloaded in one request.
MAX_SINGLE_INPUTS = 100
# Seconds per task between polls. Each response lists all tasks, so a large array is polled less often.
POLL_DELAY_PER_TASK = 1e-6


@dataclass(frozen=True)
class Failure:
    """An item without a result."""

    index: int
    exception: BaseException
    _load_item: Callable[[int], Any] = field(repr=False, compare=False)

    @property
    def item(self) -> Any:
        """The argument of the call; a tuple if `map` had several iterables."""
        return self._load_item(self.index)

    @property
    def traceback(self) -> str | None:
        """The worker's traceback, if the call raised the exception."""
        cause = self.exception.__cause__
        return str(cause).partition("\n")[2] if isinstance(cause, RemoteTraceback) else None


class _Round:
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
        """Returns the task of the item with this index and the item's position in that task, or None if this round lacks the item."""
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

    def item(self, task: int, at: int, bind: bool) -> Any:
        """Downloads and unpickles the argument of one call. The most recent chunk is cached."""
        items = self._items
        if items[0] != (task, bind):
            chunk = io.BytesIO(self._read_input(f"{_runner.CHUNKS}/{task}"))
            whole = _loading.whole(chunk, lambda path: io.BytesIO(self.batch.read_input(path)))
            items = self._items = ((task, bind), _pickling.load(whole, bind=bind))
        return items[1][at]

    def _read_input(self, path: str) -> bytes:
        self._single_inputs += 1
        if self._single_inputs <= MAX_SINGLE_INPUTS:
            return self.batch.read_input(path)

        if not self._all_inputs:
            directory = TemporaryDirectory()
            params = {"inputs": True, "pattern": _runner.CHUNKS}
            weakref.finalize(self, directory.cleanup)
            _files.download(self.connection, f"/jobs/{self.batch.id}/files", params, Path(directory.name))
            self._all_inputs = directory
        return Path(self._all_inputs.name, path).read_bytes()


class _Reader:
    """Downloads the result chunks of a round, and prefetches the next few in background threads."""

    def __init__(self, round: _Round, read_ahead: int) -> None:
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


class Results(Generic[T]):
    """The results of `map`, in the order of its items. They stay on the cluster, and can be read more than once."""

    def __init__(
        self, connection: Connection, rounds: list[_Round], progress: bool | None, stream_output: bool, trust: bool = False
    ) -> None:
        self._connection = connection
        self._trust = trust
        self._send: list[Sendable] = []
        # The function and the initializer must come from the same version of the script, so a retry that replaces one needs both.
        self._function: Callable[..., T] | None = None
        self._initializer: CallOptions = {}
        # The rounds of the map, newest first.
        self._rounds = rounds
        self._progress = progress
        self._streams_output = stream_output
        self._readers: dict[_Round, _Reader] = {}
        # By index, the errors of items whose value this process could not read, even if their task succeeded.
        self._unreadable: dict[int, BaseException] = {}

    def __repr__(self) -> str:
        return f"<Results of {len(self)} calls, {self.job}>"

    def __len__(self) -> int:
        return self._rounds[0].manifest.items.count

    def __iter__(self) -> Iterator[T]:
        """Yields the results in order as they become available. Raises the exception of the first item that failed."""
        with closing(self._outcomes()) as outcomes:
            for outcome in outcomes:
                yield _value(outcome)

    def __getitem__(self, index: int) -> T:
        """Waits for one result."""
        if isinstance(index, slice):
            raise TypeError("results cannot be sliced: use list(results) or itertools.islice")
        if not -len(self) <= index < len(self):
            raise IndexError(f"index {index} is out of range for {len(self)} results")
        with self._waiting(show_bar=False) as wait:
            value: T = _value(self._outcome(index % len(self), self._readers, wait, read_ahead=0))
            return value

    @property
    def job(self) -> Job:
        """The newest array, for its id, status and logs."""
        batch = self._rounds[0].batch
        return Job(self._connection, batch._info, cancel_on_interrupt=batch._cancel_on_interrupt)

    @overload
    def collect(self, *, return_exceptions: Literal[False] = False) -> list[T]: ...
    @overload
    def collect(self, *, return_exceptions: bool) -> list[T | BaseException]: ...
    def collect(self, *, return_exceptions: bool = False) -> list[Any]:
        """Returns all results as a list. With `return_exceptions`, a failed item's exception takes the place of its result."""
        if not return_exceptions:
            return list(self)
        return [value if error is None else error for value, error in self._outcomes()]

    def done(self) -> bool:
        """Whether all calls have ended."""
        return self._rounds[0].batch.is_over or self.job.status in _jobs.ENDED

    def wait(self, timeout: float | None = None) -> "Results[T]":
        """Waits until all calls have ended, successfully or not. Raises `TimeoutError` after `timeout` seconds, without cancelling them."""
        with self._waiting() as wait:
            for round in self._rounds:
                deadline = Deadline(timeout, round.batch)
                while not round.batch.is_over:
                    wait(round, deadline)
                    if not round.batch.is_over:
                        deadline.check()
                if self._streams_output:
                    round.output.finish_ended()
        return self

    def cancel(self) -> None:
        """Stops the calls that have not ended. `retry` runs them again."""
        self._rounds[0].batch.cancel()

    def failures(self) -> list[Failure]:
        """Waits until all calls have ended, and returns the items without a result."""
        self.wait()
        errors = dict(self._unreadable)

        # If the oldest known round has a predecessor, that array was deleted together with its results.
        if self._rounds[-1].manifest.items.previous:
            errors |= {index: _removed_error(index) for index in range(len(self)) if not self._find(index)}

        round = self._rounds[0]
        for task, state in enumerate(round.batch.states):
            if state == SUCCEEDED:
                continue
            chunk = Chunk(self._connection, round.batch, task)
            indexes = round.indexes_of(task)
            for at in chunk.failed(len(indexes)):
                if (error := chunk.outcome(at).error) is not None:
                    errors[indexes[at]] = error

        return [Failure(index, errors[index], self._item) for index in sorted(errors)]

    def retry(
        self, function: Callable[..., T] | None = None, *, chunksize: int | None = None, **options: "Unpack[CallOptions]"
    ) -> "Results[T]":
        """Waits until all calls have ended, and reruns the failed ones. This object then includes their new results.

        The calls keep their function, files and options, except those given here. With a new function, the files of `send` are read again.
        """
        _options.check(options, CallOptions)
        self._follow_retries()
        indexes = [failure.index for failure in self.failures() if self._find(failure.index)]
        if not indexes:
            return self

        last = self._rounds[0]
        if last.manifest.python != _runner.python_version():
            raise HodeiError(f"the map was started with {last.manifest.python}: retry it with that version")

        # The function and the initializer are always replaced together.
        if last.manifest.has_initializer and "initializer" in options:
            if not (function := function or self._function):
                raise ValueError("function: the map was started with an initializer, and a new one needs the function again")
        elif last.manifest.has_initializer and function:
            if not self._initializer:
                raise ValueError("initializer: the map was started with one, and a new function needs it again")
            options = {**self._initializer, **options}

        # The files of `send` are reused, unless the options or a new function replace them.
        base = _next_round_spec(last.batch._info, options)
        sent = base["bundles"][: -last.manifest.own_bundles]
        if function and sent and "send" not in options:
            if not self._send:
                raise ValueError("send: the map was started with files, and a new function needs them again")
            options["send"] = self._send
        base["bundles"] = [] if "send" in options else sent

        failed = replace(last.manifest.items, indexes=indexes, previous=last.batch.id)
        runtime = Runtime(options, (last.manifest, last.batch), new_function=bool(function))
        pickled = _pickled_function(function, failed.spread, runtime) if function else last.batch.read_input(_runner.FUNCTION)
        items = [self._item(index, bind=bool(function)) for index in indexes]
        keep = not last.batch._cancel_on_interrupt or bool(options.get("name"))

        try:
            spec = _batch.call_spec(options, base)
            key = f"retry of {last.batch.id}"
            round = _start(self._connection, pickled, items, failed, runtime, spec, chunksize, keep, key)
            self._rounds = [round, *self._rounds]
            self._unreadable = {}
            self._remember(function, options)
        except Conflict as error:
            if error.code != "payload_mismatch":
                raise
            raise Conflict(f"another process has just retried {last.batch}: call retry again to follow it", code=error.code) from None
        return self

    def _remember(self, function: Callable[..., T] | None, options: CallOptions) -> None:
        """Keeps the function and the options that a later retry may have to pickle or read again."""
        self._function = function or self._function
        self._streams_output = bool(options.get("stream_output", self._streams_output))
        if "initializer" in options:
            self._initializer = {"initializer": options["initializer"], "initargs": options.get("initargs", ())}
        if "send" in options:
            self._send = [
                it if isinstance(it, ModuleType) else Path(it).expanduser().absolute() for it in _options.as_list(options["send"])
            ]

    def _follow_retries(self) -> None:
        """Reloads the rounds if another process or the command line has retried this map."""
        batch = self._rounds[0].batch
        if (newest := _newest(self._connection, batch._info, self._connection.caller))["id"] != batch.id:
            self._rounds = _load_rounds(self._connection, newest, self._trust)
            self._unreadable = {}
            self._function = None
            self._initializer = {}
            self._rounds[0].batch._cancel_on_interrupt = batch._cancel_on_interrupt

    def _find(self, index: int) -> tuple[_Round, int, int] | None:
        """Returns the newest round that has an item, with the item's task and its position in that task."""
        for round in self._rounds:
            if place := round.place(index):
                return round, *place
        return None

    def _outcomes(self) -> Generator[Outcome, None, None]:
        readers: dict[_Round, _Reader] = {}
        with self._waiting() as wait:
            for index in range(len(self)):
                yield self._outcome(index, readers, wait, READ_AHEAD)

    def _outcome(self, index: int, readers: dict[_Round, _Reader], wait: Callable[[_Round, Deadline], None], read_ahead: int) -> Outcome:
        """Waits for the task of one item, and returns the item's outcome."""
        if not (found := self._find(index)):
            return Outcome(error=_removed_error(index))
        round, task, at = found

        if not round.batch.has_ended(task):
            round.batch._request_inlined(_runner.RESULT, range(task, min(task + 1 + read_ahead, len(round.batch.states))))
        while not round.batch.has_ended(task):
            wait(round, Deadline(None))
        if self._streams_output:
            round.output.finish(task)

        if round not in readers:
            readers[round] = _Reader(round, read_ahead)
        outcome = readers[round].chunk(task).outcome(at)
        if isinstance(outcome.error, TaskFailed | RemoteError):
            self._unreadable[index] = outcome.error
        return outcome

    def _item(self, index: int, bind: bool = True) -> Any:
        if not (found := self._find(index)):
            raise _removed_error(index)
        return found[0].item(*found[1:], bind)

    @contextmanager
    def _waiting(self, show_bar: bool = True) -> Iterator[Callable[[_Round, Deadline], None]]:
        """Yields a function that waits for more tasks to end and updates the progress bar. Ctrl-C in the block cancels an unnamed map."""
        bars: list[Any] = []

        def wait(round: _Round, deadline: Deadline) -> None:
            if show_bar and not bars and _wants_bar(self._progress):
                bars.append(_bar(desc=round.batch.name, total=len(self), initial=self._count_ended(), unit="call", smoothing=0))

            time.sleep(deadline.limit(len(round.batch.states) * POLL_DELAY_PER_TASK))
            _jobs.wait_for_any(self._connection, [round.batch], deadline, POLL_INTERVAL if self._streams_output else _jobs.MAX_WAIT)

            if self._streams_output:
                round.output.finish_ended()
                round.output.poll()
            if not round.count_open():
                self._connection.forget(round.batch._abandon)
            for bar in bars:
                bar.update(self._count_ended() - bar.n)

        try:
            yield wait
        except KeyboardInterrupt:
            if self._rounds[0].batch._cancel_on_interrupt:
                self._rounds[0].batch._abandon()
            elif not self._rounds[0].batch.is_over:
                log.warning("hodei: %s keeps running; `attach` returns to it", self._rounds[0].batch)
            raise
        finally:
            for bar in bars:
                bar.close()

    def _count_ended(self) -> int:
        return len(self) - self._rounds[0].count_open()


def _next_round_spec(info: Json, options: CallOptions) -> Json:
    """Returns the job file of an array as the base for its retry. An option that is None removes the earlier setting."""
    base = {key: value for key, value in info["spec"].items() if key not in ("omitted", "array", "depends_on", "start_at")}
    base["array"] = {key: info["spec"]["array"][key] for key in ("max_parallel", "max_fails")}
    base["labels"] = {**base["labels"], ROUND_LABEL: str(int(base["labels"][ROUND_LABEL]) + 1)}
    return _options.without(base, [name for name, value in options.items() if value is None])


def _value(outcome: Outcome) -> Any:
    if outcome.error is not None:
        raise outcome.error
    return outcome.value


def _removed_error(index: int) -> TaskFailed:
    return TaskFailed(f"the array with item {index} was removed, with its results")


def _wants_bar(progress: bool | None) -> bool:
    return progress if progress is not None else "ipykernel" in sys.modules or bool(sys.stderr and sys.stderr.isatty())


def _bar(**options: Any) -> Any:
    # In a notebook without ipywidgets, importing `tqdm.auto` warns.
    has_widgets = "ipywidgets" in sys.modules or importlib.util.find_spec("ipywidgets")
    return importlib.import_module("tqdm.auto" if has_widgets else "tqdm").tqdm(**options)


def _pickled_function(function: Callable[..., Any], spread: bool, runtime: Runtime) -> bytes:
    if not callable(function):
        raise TypeError(f"function: expected a callable, not {type(function).__name__}")
    return _pickling.dump((function, spread), "the function or something that it refers to", runtime.held).content()


def start(
    connection: Connection,
    function: Callable[..., T],
    items: list[Any],
    spread: bool,
    chunksize: int | None,
    max_parallel: int | None,
    progress: bool | None,
    options: CallOptions,
) -> Results[T]:
    """Starts a new map. `spread` says whether each item is a tuple of arguments."""
    runtime = Runtime(options)
    pickled = _pickled_function(function, spread, runtime)

    labels = {MAP_LABEL: uuid.uuid4().hex, ROUND_LABEL: "0"}
    array = {"max_parallel": _options.positive("max_parallel", max_parallel)}
    spec = _options.merged(_batch.call_spec(options), {"labels": labels, "array": array})
    keep = bool(spec.get("name"))
    spec.setdefault("name", f"map:{getattr(function, '__name__', type(function).__name__)[:30]}")

    round = _start(connection, pickled, items, Items(len(items), spread), runtime, spec, chunksize, keep, "")
    results: Results[T] = Results(connection, [round], progress, bool(options.get("stream_output")))
    results._remember(function, options)
    return results


def _start(
    connection: Connection,
    function: bytes,
    items: list[Any],
    which: Items,
    runtime: Runtime,
    spec: Json,
    chunksize: int | None,
    keep: bool,
    key: str,
) -> _Round:
    """Splits the items into chunks, and submits them as one round of a map. `key` is the submission's idempotency key."""
    spec = runtime.job_file(spec)
    size = _options.positive("chunksize", chunksize) or _sizing.default_chunksize(connection, len(items), spec)
    # An empty map still gets one task, so that `attach` can find it by name.
    tasks = math.ceil(len(items) / size) or 1
    if tasks > _batch.MAX_TASKS:
        raise ValueError(f"chunksize: expected at least {math.ceil(len(items) / _batch.MAX_TASKS)} for {len(items)} items")

    # The distinct sets of packages that the chunks need.
    packages: set[frozenset[str]] = set()

    def pickled(task: int) -> _data.Pickled:
        part = slice(task * size, (task + 1) * size)
        try:
            chunk = _pickling.dump(items[part], "an item")
        except pickle.PicklingError:
            indexes = (which.indexes or range(which.count))[part]
            _pickling.raise_for_unpicklable((f"an item, at index {index}", item) for index, item in zip(indexes, items[part], strict=True))
            raise

        packages.add(frozenset(chunk.packages))
        return chunk

    sent = runtime.environment.bundles()
    with _pins.for_array(connection, runtime, spec, sent) as spec:
        own, manifest = _call_bundles(function, tasks, pickled, runtime.manifest(which, size), is_warm="warm" in spec)
        if len(packages) > 1 and not spec.get("array", {}).get("max_fails"):
            # Without `max_fails`, a chunk that no worker can load would cancel the chunks that need other packages.
            spec = _options.merged(spec, {"array": {"max_fails": _batch.MAX_TASKS}})
        shared = runtime.bundle_for(spec, runtime.version, runtime.environment.inputs)
        info = _batch.submit(connection, spec, tasks, [*sent, shared, *own], keep=keep, key=key)

    batch = Batch(connection, info, cancel_on_interrupt=not keep, sent=runtime.environment.sent)
    if not keep:
        connection.defer(batch._abandon)
    if manifest.has_initializer:
        _breaker.watch(batch)
    return _Round(connection, batch, manifest)


def _call_bundles(
    function: bytes, tasks: int, pickled: Callable[[int], _data.Pickled], manifest: Manifest, *, is_warm: bool
) -> tuple[list[Bundle], Manifest]:
    """Returns the bundles with the function and the chunks, and the manifest with its count of bundles updated.

    In a warm map, large shared data gets a separate bundle, which the agent unpacks once per process instead of once per task.
    """
    # The function is never split into parts, so that older releases can read it for a retry.
    common = {_runner.FUNCTION: memoryview(function)}
    packs: list[Bundle] = []

    def files() -> Iterator[tuple[str, bytes]]:
        nonlocal manifest
        yield from _data.chunk_files(_runner.CHUNKS, tasks, pickled, common)

        if is_warm and sum(map(len, common.values())) >= _data.LARGE_BYTES:
            packs.append(_data.pack(common))
            manifest = replace(manifest, own_bundles=manifest.own_bundles + 1)
        else:
            yield from ((path, bytes(view)) for path, view in common.items())
        yield _manifest.PATH, manifest.encode()

    chunks = Bundle(files())
    return [*packs, chunks], manifest


def attach(connection: Connection, name: str, trust: bool, progress: bool | None, stream_output: bool) -> Results[Any]:
    """Returns the results of an existing map, as `Cluster.attach` describes."""
    found = _find_map(connection, name, trust)
    rounds = _load_rounds(connection, _newest(connection, found, found["submitted_by"]), trust)
    if (python := rounds[0].manifest.python) != _runner.python_version():
        log.warning("hodei: %s was started with %s; results that contain functions or classes may crash this one", rounds[0].batch, python)
    if rounds[0].manifest.has_initializer:
        _breaker.watch(rounds[0].batch)
    return Results(connection, rounds, progress, stream_output, trust)


def _find_map(connection: Connection, name: str, trust: bool) -> Json:
    """Returns one array of the map with this id, or of the caller's most recently started map with this name."""
    if _options.is_id(name) and (info := _job_if_exists(connection, name)):
        if info.get("redacted"):
            raise NotAllowed(f"{info['id']} is private to {_owner(info)}", code="not_allowed")
        if _is_map(info):
            return info

    # Jobs are listed newest first. A map's age is that of its first round, so a retry counts only if no first round is left.
    own = None
    foreign = None
    for info in filter(_is_map, connection.pages("/jobs", name=name)):
        if info["submitted_by"] != connection.caller:
            foreign = foreign or info
        elif info["labels"][ROUND_LABEL] == "0" and not info["retry_of"]:
            own = info
            break
        else:
            own = own or info

    if own:
        if foreign and foreign["created_at"] > own["created_at"]:
            log.warning("hodei: %r means your own map; %s has a newer one of that name", name, _owner(foreign))
        return own

    if foreign and trust:
        # Let the cluster resolve the name, as it does for jobs. Its response includes a note that names the owner.
        chosen = _jobs.find(connection, "job", name)
        if _is_map(chosen):
            return chosen
        log.warning("hodei: %r means the map of %s, because you have none of that name", name, _owner(foreign))
        return foreign

    hint = f"; {foreign['submitted_by']} has one, which trust=True would read" if foreign else ""
    raise NotFound(f"you have no map named {name!r}{hint}", code="unknown_job")


def _owner(info: Json) -> str:
    return str(info["submitted_by_name"] or info["submitted_by"])


def _is_map(info: Json) -> bool:
    return bool(info["array"]) and info["labels"].keys() >= {MAP_LABEL, ROUND_LABEL}


def _newest(connection: Connection, info: Json, owner: str) -> Json:
    """Returns the newest array of the same map that belongs to `owner`, or `info` itself if there is no newer one."""
    for other in connection.pages("/jobs", label=f"{MAP_LABEL}={info['labels'][MAP_LABEL]}"):
        if other["id"] == info["id"] or (_is_map(other) and other["submitted_by"] == owner):
            return other
    return info


def _load_rounds(connection: Connection, info: Json | None, trust: bool) -> list[_Round]:
    """Loads the round of this array and all earlier rounds that still exist, newest first."""
    rounds = []
    while info:
        if not trust:
            _check_owners(connection, info)
        batch = Batch(connection, info)
        rounds.append(_Round(connection, batch, Manifest.decode(batch.read_input(_manifest.PATH))))
        _jobs.wait_for_any(connection, [batch], Deadline(None), at_most=0)
        previous = rounds[-1].manifest.items.previous
        info = _job_if_exists(connection, previous) if previous else None
    return rounds


def _check_owners(connection: Connection, info: Json) -> None:
    """Raises `Untrusted` unless the caller owns the array and every array from which `job retry` has taken over results."""
    while True:
        if info["submitted_by"] != connection.caller:
            raise Untrusted(f"results of {info['id']} belong to {info['submitted_by']}, and unpickling runs code: pass trust=True")
        if not (earlier := info["retry_of"]):
            return
        if not (found := _job_if_exists(connection, earlier)):
            raise Untrusted(f"{info['id']} has results of {earlier}, which was removed, so their owner is unknown: pass trust=True")
        info = found


def _job_if_exists(connection: Connection, job: str) -> Json | None:
    """Returns the description of a job, or None if the job was deleted."""
    try:
        return connection.get(f"/jobs/{job}")
    except NotFound:
        return None
