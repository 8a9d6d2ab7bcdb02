"""`map` and its results.

A map runs as one or more job arrays, called *rounds*. The first round has all items. Each retry adds a round with the items that have
failed. Every round has a *manifest*, which lists its items and names the previous round. Any process can therefore find all rounds of a
map.

`Results` queries the cluster only when the user reads from it. It holds only the chunks of results that it is about to return.
"""

import importlib.util
import sys
import time
import uuid
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, overload

from .._errors import Conflict, HodeiError, RemoteError, RemoteTraceback, TaskFailed
from ..api import _jobs, _options
from ..api._connection import Connection, Json, log
from ..api._deadline import Deadline
from ..api._jobs import Job
from ..api._options import CallOptions, Sendable
from ..worker import _runner
from . import _arrays, _breaker
from ._batch import SUCCEEDED, Chunk, Outcome
from ._lookup import find_map, load_rounds, newest_array
from ._manifest import Items
from ._output import POLL_INTERVAL
from ._rounds import MAP_LABEL, ROUND_LABEL, Reader, Round, next_round_spec, pickled_function, start_round
from ._runtime import Runtime

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

# The number of chunks that are downloaded ahead of the one being read.
READ_AHEAD = 4
# The delay between polls is this many seconds times the number of tasks. Large arrays are polled less often, because their responses are
# larger.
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


class Results(Generic[T]):
    """The results of `map`, in the order of its items. They stay on the cluster, and can be read more than once."""

    def __init__(
        self, connection: Connection, rounds: list[Round], progress: bool | None, stream_output: bool, trust: bool = False
    ) -> None:
        self._connection = connection
        self._trust = trust
        self._send_option: list[Sendable] = []
        # A retry that replaces the function or the initializer must pickle both again, so that they come from the same version of the
        # script. Both are kept here for that purpose.
        self._function: Callable[..., T] | None = None
        self._initializer: CallOptions = {}
        # The rounds of the map, newest first.
        self._rounds = rounds
        self._progress = progress
        self._streams_output = stream_output
        self._readers: dict[Round, Reader] = {}
        # The errors that occurred while reading results, by item index. These items count as failed even if their task succeeded.
        self._read_errors: dict[int, BaseException] = {}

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
        """Waits until all calls have ended, successfully or not.

        Raises `TimeoutError` after `timeout` seconds. The calls keep running in that case.
        """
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
        errors = dict(self._read_errors)

        # If the oldest known round names a previous round, that round was deleted. The items that only it had are lost.
        if self._rounds[-1].manifest.items.previous:
            errors |= {index: _removed_error(index) for index in range(len(self)) if not self._locate_item(index)}

        round = self._rounds[0]
        for task, state in enumerate(round.batch.states):
            if state == SUCCEEDED:
                continue
            chunk = Chunk(self._connection, round.batch, task)
            indexes = round.indexes_of(task)
            for at in chunk.failed(len(indexes)):
                if (error := chunk.outcome(at).error) is not None:
                    errors[indexes[at]] = error

        return [Failure(index, errors[index], self._load_item) for index in sorted(errors)]

    def retry(
        self, function: Callable[..., T] | None = None, *, chunksize: int | None = None, **options: "Unpack[CallOptions]"
    ) -> "Results[T]":
        """Waits until all calls have ended, and reruns the failed ones. This object then includes their new results.

        The calls keep their function, files and options, unless the arguments replace them. If a new function is given, the files of `send`
        are read again.
        """
        _options.check(options, CallOptions)
        self._load_newer_rounds()

        # An item cannot be retried if its round was deleted, because its argument is lost too.
        failed_indexes = [failure.index for failure in self.failures() if self._locate_item(failure.index)]
        if not failed_indexes:
            return self

        last_round = self._rounds[0]
        if last_round.manifest.python != _runner.python_version():
            raise HodeiError(f"the map was started with {last_round.manifest.python}: retry it with that version")

        if last_round.manifest.has_initializer:
            function, options = self._pair_with_initializer(function, options)

        base_spec = next_round_spec(last_round.batch._info, options)
        sent_bundles = base_spec["bundles"][: -last_round.manifest.own_bundles]
        if function and sent_bundles and "send" not in options:
            # A new function needs the current content of the map's files, so repeat the map's `send` option.
            if not self._send_option:
                raise ValueError("send: the map was started with files, and a new function needs them again")
            options["send"] = self._send_option
        # With a `send` option, the files are uploaded anew. Otherwise, the last round's uploads are reused.
        base_spec["bundles"] = [] if "send" in options else sent_bundles

        new_round = self._start_retry_round(last_round, failed_indexes, function, base_spec=base_spec, chunksize=chunksize, options=options)
        self._rounds = [new_round, *self._rounds]
        self._read_errors = {}
        self._remember_for_retry(function, options)
        return self

    def _start_retry_round(
        self,
        last_round: Round,
        indexes: list[int],
        new_function: Callable[..., T] | None,
        *,
        base_spec: Json,
        chunksize: int | None,
        options: CallOptions,
    ) -> Round:
        """Submits the items with these indexes as the round after `last_round`. Raises `Conflict` if another process was faster."""
        selection = replace(last_round.manifest.items, indexes=indexes, previous=last_round.batch.id)
        runtime = Runtime(options, earlier=(last_round.manifest, last_round.batch), new_function=bool(new_function))

        if new_function:
            function_pickle = pickled_function(new_function, selection.spread, runtime)
        else:
            function_pickle = last_round.batch.read_input(_runner.FUNCTION)

        # Load the items with the class definitions that the function expects. The stored function needs the definitions that were
        # originally sent. A new function needs the current definitions.
        items = [self._load_item(index, use_current_classes=bool(new_function)) for index in indexes]

        try:
            return start_round(
                self._connection,
                function_pickle,
                items,
                selection=selection,
                runtime=runtime,
                spec=_arrays.call_spec(options, base_spec),
                chunksize=chunksize,
                keep_running=not last_round.batch._cancel_on_interrupt or bool(options.get("name")),
                # Two processes that retry the same round at once use the same key, so only one new round is created.
                idempotency_key=f"retry of {last_round.batch.id}",
            )
        except Conflict as error:
            if error.code != "payload_mismatch":
                raise
            raise Conflict(f"another process has just retried {last_round.batch}: call retry again to follow it", code=error.code) from None

    def _pair_with_initializer(
        self, function: Callable[..., T] | None, options: CallOptions
    ) -> tuple[Callable[..., T] | None, CallOptions]:
        """Returns the function and the options for a retry. If only the function or only the initializer is new, adds the other one."""
        if "initializer" in options:
            function = function or self._function
            if not function:
                raise ValueError("function: the map was started with an initializer, and a new one needs the function again")
        elif function:
            if not self._initializer:
                raise ValueError("initializer: the map was started with one, and a new function needs it again")
            options = {**self._initializer, **options}
        return function, options

    def _remember_for_retry(self, function: Callable[..., T] | None, options: CallOptions) -> None:
        """Stores the function and the options that a later retry may need again."""
        self._function = function or self._function
        self._streams_output = bool(options.get("stream_output", self._streams_output))
        if "initializer" in options:
            self._initializer = {"initializer": options["initializer"], "initargs": options.get("initargs", ())}
        if "send" in options:
            self._send_option = [
                it if isinstance(it, ModuleType) else Path(it).expanduser().absolute() for it in _options.as_list(options["send"])
            ]

    def _load_newer_rounds(self) -> None:
        """Reloads the rounds if another process or the command line has retried this map."""
        batch = self._rounds[0].batch
        if (newest := newest_array(self._connection, batch._info, self._connection.caller))["id"] != batch.id:
            self._rounds = load_rounds(self._connection, newest, self._trust)
            self._read_errors = {}
            self._function = None
            self._initializer = {}
            self._rounds[0].batch._cancel_on_interrupt = batch._cancel_on_interrupt

    def _locate_item(self, index: int) -> tuple[Round, int, int] | None:
        """Finds an item in the newest round that has it. Returns that round, the item's task, and the item's position in the task."""
        for round in self._rounds:
            if place := round.place(index):
                return round, *place
        return None

    def _outcomes(self) -> Generator[Outcome, None, None]:
        readers: dict[Round, Reader] = {}
        with self._waiting() as wait:
            for index in range(len(self)):
                yield self._outcome(index, readers, wait, READ_AHEAD)

    def _outcome(self, index: int, readers: dict[Round, Reader], wait: Callable[[Round, Deadline], None], read_ahead: int) -> Outcome:
        """Waits for the task of one item, and returns the item's outcome."""
        if not (found := self._locate_item(index)):
            return Outcome(error=_removed_error(index))
        round, task, at = found

        if not round.batch.has_ended(task):
            round.batch._request_inlined(_runner.RESULT, range(task, min(task + 1 + read_ahead, len(round.batch.states))))
        while not round.batch.has_ended(task):
            wait(round, Deadline(None))
        if self._streams_output:
            round.output.finish(task)

        if round not in readers:
            readers[round] = Reader(round, read_ahead)
        outcome = readers[round].chunk(task).outcome(at)
        if isinstance(outcome.error, TaskFailed | RemoteError):
            self._read_errors[index] = outcome.error
        return outcome

    def _load_item(self, index: int, use_current_classes: bool = True) -> Any:
        if not (found := self._locate_item(index)):
            raise _removed_error(index)
        return found[0].item(*found[1:], use_current_classes)

    @contextmanager
    def _waiting(self, show_bar: bool = True) -> Iterator[Callable[[Round, Deadline], None]]:
        """Yields a function that waits for more tasks of a round to end, and updates the progress bar.

        If Ctrl-C interrupts the block, the map is cancelled. A map that has a name or comes from `attach` keeps running instead.
        """
        # The bar is created at the first wait, so that none appears if the results are already there.
        bar: Any = None

        def wait(round: Round, deadline: Deadline) -> None:
            nonlocal bar
            if show_bar and bar is None and _wants_bar(self._progress):
                bar = _bar(desc=round.batch.name, total=len(self), initial=self._count_ended(), unit="call", smoothing=0)

            self._poll(round, deadline)
            if bar is not None:
                bar.update(self._count_ended() - bar.n)

        try:
            yield wait
        except KeyboardInterrupt:
            self._handle_interrupt()
            raise
        finally:
            if bar is not None:
                bar.close()

    def _poll(self, round: Round, deadline: Deadline) -> None:
        """Makes one long poll for the round's tasks. If output is streamed, also shows their new output."""
        time.sleep(deadline.limit(len(round.batch.states) * POLL_DELAY_PER_TASK))
        _jobs.wait_for_any(self._connection, [round.batch], deadline, POLL_INTERVAL if self._streams_output else _jobs.MAX_WAIT)

        if self._streams_output:
            round.output.finish_ended()
            round.output.poll()

        # Once all tasks have ended, closing the connection no longer needs to cancel the round.
        if not round.count_open():
            self._connection.forget(round.batch._abandon)

    def _handle_interrupt(self) -> None:
        batch = self._rounds[0].batch
        if batch._cancel_on_interrupt:
            batch._abandon()
        elif not batch.is_over:
            log.warning("hodei: %s keeps running; `attach` returns to it", batch)

    def _count_ended(self) -> int:
        return len(self) - self._rounds[0].count_open()


def _value(outcome: Outcome) -> Any:
    if outcome.error is not None:
        raise outcome.error
    return outcome.value


def _removed_error(index: int) -> TaskFailed:
    return TaskFailed(f"the array with item {index} was removed, with its results")


def _wants_bar(progress: bool | None) -> bool:
    return progress if progress is not None else "ipykernel" in sys.modules or bool(sys.stderr and sys.stderr.isatty())


def _bar(**options: Any) -> Any:
    # Use `tqdm.auto` only if ipywidgets is installed. Without ipywidgets, importing it in a notebook prints a warning.
    has_widgets = "ipywidgets" in sys.modules or importlib.util.find_spec("ipywidgets")
    return importlib.import_module("tqdm.auto" if has_widgets else "tqdm").tqdm(**options)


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
    pickled = pickled_function(function, spread, runtime)

    labels = {MAP_LABEL: uuid.uuid4().hex, ROUND_LABEL: "0"}
    array = {"max_parallel": _options.positive("max_parallel", max_parallel)}
    spec = _options.merged(_arrays.call_spec(options), {"labels": labels, "array": array})
    keep_running = bool(spec.get("name"))
    spec.setdefault("name", f"map:{getattr(function, '__name__', type(function).__name__)[:30]}")

    round = start_round(
        connection,
        pickled,
        items,
        selection=Items(len(items), spread),
        runtime=runtime,
        spec=spec,
        chunksize=chunksize,
        keep_running=keep_running,
    )
    results: Results[T] = Results(connection, [round], progress, bool(options.get("stream_output")))
    results._remember_for_retry(function, options)
    return results


def attach(connection: Connection, name: str, trust: bool, progress: bool | None, stream_output: bool) -> Results[Any]:
    """Returns the results of an existing map, as `Cluster.attach` describes."""
    found = find_map(connection, name, trust)
    rounds = load_rounds(connection, newest_array(connection, found, found["submitted_by"]), trust)
    if (python := rounds[0].manifest.python) != _runner.python_version():
        log.warning("hodei: %s was started with %s; results that contain functions or classes may crash this one", rounds[0].batch, python)
    if rounds[0].manifest.has_initializer:
        _breaker.watch(rounds[0].batch)
    return Results(connection, rounds, progress, stream_output, trust)
