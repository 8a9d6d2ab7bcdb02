"""A `concurrent.futures.Executor` that runs its calls on a cluster.

`submit` pickles a call and queues it. When the concurrency limit allows, the call is *admitted*, which means that it is assigned to a task.
Admitted tasks are submitted to the cluster together, as one array. Each request to the cluster is a *step*, and a few background threads
run whichever step is due:

    queued ──► admitted ── submit ──► waiting ── poll ──► ended ── read ──► the future is done ──► release the array
                                         └── the future is cancelled ──► cancel its task, or the array

If `interrupt` is set, a future can be cancelled until it is done. Otherwise, it counts as running once its call is admitted, and can no
longer be cancelled. `_pace` then keeps the executor from admitting calls too early.

If `batch` is set, a call joins an admitted task of the same function, unless that task is full (see `_packing`). A slow or crashing call
may end such a task early. The calls without an outcome are then queued again.
"""

import atexit
import concurrent.futures
import functools
import itertools
import os
import pickle
import sys
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from concurrent.futures import Future
from concurrent.futures._base import PENDING
from contextlib import suppress
from types import FunctionType, TracebackType
from typing import Any, NoReturn, ParamSpec, TypeVar

from .._errors import HodeiError, InitializerFailed, OutcomeUnknown, TaskFailed, WorkerError
from ..api import _jobs, _options, _submission
from ..api._bundles import Bundle
from ..api._connection import Connection, log
from ..api._deadline import Deadline
from ..api._options import CallOptions
from ..api._submission import CANCEL_TIMEOUT
from ..send import _pickling
from ..send._data import Packs
from ..send._initializer import Initializer
from ..worker import _runner
from . import _arrays, _batch, _breaker, _packing, _pins, _sizing
from ._batch import Chunk, Outcome
from ._interrupts import is_interrupt
from ._pace import Pace
from ._runtime import Runtime
from ._slow_pickles import SlowPickles
from ._tasks import Array, Call, Needs, Task

P = ParamSpec("P")
T = TypeVar("T")

MAX_THREADS = 8
MAX_POLLS = 4
# The length of a long poll, in seconds. If `MAX_POLLS` polls are already running, a new array waits up to this long for its first poll.
POLL_TIMEOUT = 1.0
# A thread exits after this many seconds without a step to run.
IDLE_TIMEOUT = 2.0
# The maximum number of tasks in one array. Arrays are kept small, because each task reads the index of the whole array's bundle.
MAX_TASKS = 100
MAX_POLLED_ARRAYS = 1000

# The executors that have background threads. The process waits for them at exit.
_busy: set["Executor"] = set()


class Executor(concurrent.futures.Executor):
    """Runs calls as tasks on a cluster.

    If `interrupt` is set, a future stays pending until it is done, so that it can be cancelled at any time.
    """

    def __init__(
        self,
        connection: Connection,
        max_workers: int | None,
        options: CallOptions,
        interrupt: bool = True,
        initializer: Initializer | None = None,
        *,
        batch: bool = False,
    ) -> None:
        _options.check(options, CallOptions)
        if isinstance(max_workers, int) and max_workers < 1:
            raise ValueError("max_workers must be greater than 0")

        self._connection = connection
        self._max_tasks = _options.positive("max_workers", max_workers)
        self._can_interrupt = interrupt
        self._streams_output = bool(options.get("stream_output"))
        self._runtime = Runtime(options, initializer=initializer)

        # Set `max_fails`, so that a call that no worker can load does not cancel the other calls of its array.
        defaults = {"name": "executor", "labels": {"python": "executor"}, "array": {"max_fails": MAX_TASKS}}
        self._spec = self._runtime.job_file(_options.merged(defaults, _arrays.call_spec(options)))

        # Calls with a timeout or a retry policy are not batched. The cluster applies these settings to a whole task, but the user means
        # them for each call.
        self._batches_calls = batch and not (self._spec.get("timeout") or self._spec.get("retry"))
        self._durations = _packing.Durations()
        self._slow_pickles = SlowPickles(self._runtime) if batch else None

        # This cache returns one object for all equal pickles of a function. A task then sends and loads the function only once.
        self._intern_function: Callable[[bytes], bytes] = functools.lru_cache(_packing.MAX_FUNCTIONS)(lambda content: content)

        # Take the first snapshot of the environment before packing the files. Later changes are detected against this snapshot.
        self._runtime.environment.current()
        self._sent_bundles = self._runtime.environment.bundles()
        self._packs = Packs()

        # Without `interrupt`, only queued calls can be cancelled. Without `max_workers`, every call would leave the queue at once. In that
        # case, `Pace` throttles the submissions, so that calls stay cancellable.
        self._pace = None if interrupt or self._max_tasks else Pace()

        # A forked copy of this executor must not be used, and is recognized by its different pid.
        self._pid = os.getpid()

        # Both conditions share one lock. Idle threads wait for `_step_due`, and `shutdown` for `_changed`.
        lock = threading.RLock()
        self._changed = threading.Condition(lock)
        self._step_due = threading.Condition(lock)
        self._init_guarded_state()

    def _init_guarded_state(self) -> None:
        """Creates the state that the user's threads and the background threads share. Access it only with the lock held."""
        self._is_shut_down = False
        # After `shutdown(cancel_futures=True)`, no task is admitted.
        self._is_cancelled = False
        self._initializer_error: InitializerFailed | None = None

        # Maps each future that has no outcome yet to its task. The task is None while the call is queued.
        self._open_futures: dict[Future[Any], Task | None] = {}
        self._queued: OrderedDict[Future[Any], Call] = OrderedDict()

        # The number of tasks that at least one future still waits for.
        self._open_task_count = 0
        # The tasks that wait to be submitted, oldest first.
        self._admitted: OrderedDict[Task, None] = OrderedDict()
        # For each kind of call, the newest admitted task, which further calls may join.
        self._joinable_tasks: dict[Hashable, Task] = {}

        # The queues of work for the background threads. An `int` is the number of a task within its array.
        self._arrays_to_poll: deque[Array] = deque()
        self._tasks_to_read: deque[tuple[Array, int, Task]] = deque()
        self._tasks_to_cancel: dict[Array, list[int]] = {}
        self._arrays_to_delete: deque[Array] = deque()

        # The newest array that could be deleted. Its deletion is postponed, because the cluster would also delete its uploads, and the next
        # call may need them.
        self._kept_array: Array | None = None

        self._threads: set[threading.Thread] = set()
        self._idle_threads = 0
        self._running_polls = 0
        self._is_submitting = False

    def __reduce__(self) -> NoReturn:
        raise TypeError("an executor cannot be pickled: remove it from the variables and objects that the call refers to")

    @functools.cached_property
    def _max_workers(self) -> int:
        """The number of calls that can run at once. Dask reads this attribute to decide how many calls to submit."""
        return self._max_tasks or _sizing.count_slots(self._connection, self._spec)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        if os.getpid() != self._pid:
            raise RuntimeError("an executor cannot be used after a fork: create another")

        future: Future[T] = Future()
        started = time.perf_counter()
        # As in `ProcessPoolExecutor`, an error in pickling is reported through the future.
        try:
            call = self._pickled(fn, args, kwargs)
        except Exception as error:
            call = None
            future.set_exception(error)

        is_prepickled = isinstance(fn, _packing.Function)
        if call and self._slow_pickles and not is_prepickled:
            self._slow_pickles.note(fn, time.perf_counter() - started)

        with self._changed:
            if self._initializer_error:
                raise InitializerFailed(*self._initializer_error.args)
            if self._is_shut_down or self._connection.is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")

            if call:
                self._open_futures[future] = None
                self._queued[future] = call
                self._advance()

                # `_advance` starts a thread if there is none. That fails while the interpreter exits, and the call would never run.
                if not self._threads:
                    self._remove_future(future)
                    raise RuntimeError("cannot schedule new futures: no thread can be started")
                future.add_done_callback(self._on_done)
        return future

    def _shared_function(self, fn: object) -> _packing.Function | None:
        """Pickles a plain function without its arguments, so that the calls of a batch can share the pickle.

        Returns None if calls are not batched, or if `fn` is another kind of callable. Such a callable has state, for example bound
        arguments, and each call needs its own copy of that state.
        """
        if not (self._batches_calls and isinstance(fn, FunctionType)):
            return None

        version, held = self._runtime.current()
        pickled = _pickling.dump(fn, "the function or something that it refers to", held, find_collections=True)
        content = self._intern_function(pickled.content(pickled.data))
        return _packing.Function(content, pickled.data, pickled.packages, _packing.kind_of(fn), version, held)

    def _pickled(self, fn: object, args: tuple[object, ...], kwargs: dict[str, object]) -> Call:
        """Pickles a call. `fn` is a callable, or a `_packing.Function` that `map` has already pickled."""
        function = fn if isinstance(fn, _packing.Function) else self._shared_function(fn)
        version, held = (function.version, function.held) if function else self._runtime.current()
        call = (args, kwargs) if function else (fn, args, kwargs)
        try:
            pickled = _pickling.dump(call, "the function or its arguments", held, find_collections=True)
        except pickle.PicklingError:
            _pickling.raise_for_unpicklable(((f"argument {name!r}", value) for name, value in [*enumerate(args, 1), *kwargs.items()]), held)
            raise

        data = function.data | pickled.data if function else pickled.data
        packages = function.packages | pickled.packages if function else pickled.packages
        needs = Needs(self._packs.of(data), packages, version, self._runtime.environment.current())
        if function:
            return Call(function.content, pickled.content(pickled.data), needs, function.kind)
        return Call(None, pickled.content(pickled.data), needs, _packing.kind_of(fn) if self._batches_calls else None)

    def map(
        self, fn: Callable[..., T], *iterables: Iterable[Any], timeout: float | None = None, chunksize: int = 1, **more: Any
    ) -> Iterator[T]:
        """Like `ProcessPoolExecutor.map`. Each task runs `chunksize` calls."""
        size = _options.positive("chunksize", chunksize)
        if size == 1:
            return super().map(self._pickle_once(fn), *iterables, timeout=timeout, **more)

        calls = zip(*iterables, strict=False)
        chunks = iter(lambda: list(itertools.islice(calls, size)), [])
        call_all = self._pickle_once(lambda chunk: [fn(*call) for call in chunk])
        return itertools.chain.from_iterable(super().map(call_all, chunks, timeout=timeout, **more))

    def _pickle_once(self, fn: Callable[..., object]) -> Any:
        """Pickles a function once for all calls of `map`.

        If that is not possible, returns `fn` unchanged. `submit` then pickles it for each call, and reports any error.
        """
        with suppress(pickle.PicklingError):
            if function := self._shared_function(fn):
                return function.frozen()
        return fn

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stops accepting calls. If the executor has `interrupt`, `cancel_futures` also cancels the running calls."""
        if os.getpid() != self._pid:
            return

        with self._changed:
            self._is_shut_down = True
            self._is_cancelled |= bool(cancel_futures)
            self._step_due.notify_all()

        if cancel_futures:
            self._cancel_all()

        if wait:
            try:
                self._wait_until_idle(None)
            except BaseException as error:
                if is_interrupt(error):
                    self._abandon()
                raise
            self._release_kept()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        if is_interrupt(error):
            self._abandon()
        else:
            self.shutdown()

    def _abandon(self) -> None:
        """Stops all calls, including the running ones, even if `interrupt` is not set."""
        self.shutdown(wait=False, cancel_futures=True)
        if os.getpid() == self._pid:
            with self._changed:
                running = list(self._open_futures)
            self._fail(running, TaskFailed("the call was stopped by Ctrl-C, or because its cluster was closed"))
            self._wait_until_idle(2 * CANCEL_TIMEOUT)

    def _cancel_all(self) -> None:
        """Cancels the queued calls. If `interrupt` is set, also cancels the admitted and running calls."""
        with self._changed:
            futures = list(self._open_futures if self._can_interrupt else self._queued)
            # The future of a requeued call is in the running state, in which it cannot be cancelled. `Future` has no public way to make it
            # pending again, so set the private state.
            for future in filter(Future.running, futures):
                future._state = PENDING

        # Cancel the newest first. Otherwise each cancellation would admit a queued call that is about to be cancelled too.
        for future in reversed(futures):
            if threading.current_thread() in self._threads:
                self._guard_callbacks(future.cancel)
            else:
                future.cancel()

    def _release_kept(self) -> None:
        with self._changed:
            kept, self._kept_array = self._kept_array, None
        if kept:
            kept.release()

    def _wait_until_idle(self, timeout: float | None) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: len(self._threads - {threading.current_thread()}) <= self._running_polls and not self._has_work(), timeout
            )

    def _has_work(self) -> bool:
        return bool(self._open_futures or self._tasks_to_cancel or self._arrays_to_delete)

    def _on_done(self, future: Future[Any]) -> None:
        if future.cancelled():
            self._settle(future, None)

    def _settle(self, future: Future[Any], outcome: Outcome | None) -> None:
        """Completes a future unless it is already settled. Cancels its task if no other future waits for that task."""
        with self._changed:
            if future not in self._open_futures:
                return
            if self._remove_future(future):
                self._advance()

        if (future.running() or future.set_running_or_notify_cancel()) and outcome:
            if outcome.error is None:
                future.set_result(outcome.value)
            else:
                future.set_exception(outcome.error)

    def _remove_future(self, future: Future[Any]) -> bool:
        """Removes a future from the executor. Returns False if other futures still wait for its task, and True otherwise."""
        self._queued.pop(future, None)
        task = self._open_futures.pop(future)
        return self._leave(task) if task else True

    def _leave(self, task: Task) -> bool:
        """Notes that one future no longer waits for the task. If it was the last one, drops the task and returns True."""
        task.open -= 1
        if task.open:
            return False

        self._open_task_count -= 1
        self._seal(task)
        if task.place:
            self._drop_task(*task.place)
        return True

    def _seal(self, task: Task) -> None:
        """Removes a task from the admitted ones, so that no further call joins it."""
        self._admitted.pop(task, None)
        if self._joinable_tasks.get(task.kind) is task:
            del self._joinable_tasks[task.kind]

    def _drop_task(self, array: Array, task: int) -> None:
        """Schedules the cancellation of a submitted task, unless it has already ended."""
        if array.waiting.pop(task, None):
            self._tasks_to_cancel.setdefault(array, []).append(task)
            self._note_read(array)

    def _note_read(self, array: Array) -> None:
        """Counts one task of the array as read.

        An array with much data is deleted once all its tasks are read. The newest such array is kept, so that later calls can reuse its
        uploads.
        """
        array.unread -= 1
        if not array.unread and (array.packs or array.excess_bytes >= 0):
            if self._kept_array:
                self._arrays_to_delete.append(self._kept_array)
            self._kept_array = array
            self._connection.defer(array.release)

    def _advance(self) -> None:
        """Admits queued calls, and wakes or starts a thread if a step is due. Call this with the lock held, after changing the state."""
        self._admit()
        if self._due_step():
            if self._idle_threads:
                self._step_due.notify()
            elif len(self._threads) < MAX_THREADS:
                self._start_thread()
        self._changed.notify_all()

    def _admit(self) -> None:
        """Moves queued calls into tasks, in order, as far as the concurrency limit allows."""
        capacity = (
            self._pace.free_capacity(self._open_task_count) if self._pace else (self._max_tasks or sys.maxsize) - self._open_task_count
        )
        while self._queued and not self._is_cancelled:
            future, call = next(iter(self._queued.items()))
            task = self._joinable_tasks.get(call.kind)
            if task and not task.has_space_for(call):
                task = None
            if not task and capacity <= 0:
                return

            del self._queued[future]
            # Without `interrupt`, the future now becomes running. If the user has cancelled it, skip the call. The future of a requeued
            # call is running already.
            if not (self._can_interrupt or future.running() or future.set_running_or_notify_cancel()):
                del self._open_futures[future]
                continue

            if not task:
                task = self._admit_task(call)
                capacity -= 1
            task.add(future, call)
            self._open_futures[future] = task

    def _admit_task(self, first: Call) -> Task:
        task = Task(first, self._durations.calls_per_task(first.kind))
        self._admitted[task] = None
        self._open_task_count += 1
        if first.kind:
            self._joinable_tasks[first.kind] = task
        return task

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._work, name="hodei-executor", daemon=True)
        # Python refuses to start a thread while the interpreter exits. An existing thread then runs all the steps.
        with suppress(RuntimeError):
            thread.start()
            self._threads.add(thread)
            self._idle_threads += 1
            _busy.add(self)
            self._connection.defer(self._abandon)

    def _due_step(self) -> Callable[[], Callable[[], None]] | None:
        """Chooses the most urgent step, or returns None if no step is due.

        A step has two phases. The caller calls the returned function with the lock held, and that function removes the step's tasks or
        arrays from their queue. It returns a second function, which makes the requests and must be called without the lock.
        """
        if self._tasks_to_cancel:
            return self._take_cancel
        if self._admitted and not self._is_submitting:
            return self._take_submit
        if self._tasks_to_read:
            return lambda: functools.partial(self._read_task, *self._tasks_to_read.popleft())
        if self._arrays_to_poll and self._running_polls < MAX_POLLS:
            return self._take_poll
        if self._queued and self._pace and self._pace.wants_count():
            return functools.partial(self._take_count, self._pace)
        return (lambda: self._arrays_to_delete.popleft().release) if self._arrays_to_delete else None

    def _work(self) -> None:
        with self._changed:
            self._idle_threads -= 1
        while self._run_step():
            pass

    def _run_step(self) -> bool:
        """Waits for a step and runs it. Returns False if no step became due, in which case this thread should exit."""
        with self._changed:
            self._idle_threads += 1
            self._step_due.wait_for(lambda: self._is_shut_down or self._due_step(), IDLE_TIMEOUT)
            self._idle_threads -= 1

            if not (take := self._due_step()):
                self._threads.remove(threading.current_thread())
                if not self._threads:
                    _busy.discard(self)
                    self._connection.forget(self._abandon)
                self._changed.notify_all()
                return False

            step = take()
            self._advance()

        try:
            step()
        except BaseException:
            log.exception("hodei: a step of an executor failed")
        return True

    def _take_count(self, pace: Pace) -> Callable[[], None]:
        pace.counted_at = time.monotonic()

        def count() -> None:
            with suppress(HodeiError):
                pace.slots = _sizing.count_slots(self._connection, self._spec, grown=True)
            with self._changed:
                self._advance()

        return count

    def _take_submit(self) -> Callable[[], None]:
        """Returns a step that submits the oldest admitted task. Later tasks with the same needs go into the same array."""
        needs = next(iter(self._admitted)).needs
        tasks = [task for task in itertools.islice(self._admitted, MAX_TASKS) if task.needs == needs]
        for task in tasks:
            self._seal(task)
        self._is_submitting = True
        return functools.partial(self._submit, tasks, needs)

    def _submit(self, tasks: list[Task], needs: Needs) -> None:
        """Submits tasks as one array. If that fails, their futures get the error."""
        try:
            # Pin the package versions first. The wait for the resolver ends early if all futures are cancelled.
            _pins.resolve(self._connection, self._runtime, self._spec, self._sent_bundles, is_wanted=lambda: bool(self._open_futures))

            chunks = Bundle((f"{_runner.CHUNKS}/{number}", task.take_chunk()) for number, task in enumerate(tasks))
            runtime_bundle = self._runtime.bundle_for(self._spec, needs.version, needs.inputs)
            bundles = [*self._sent_bundles, runtime_bundle, *needs.packs, chunks]

            info = _arrays.submit(self._connection, self._spec, len(tasks), bundles, keep_running=False, timeout=self._connection.outage)
            array = Array(self._connection, info, tasks, sent=self._runtime.environment.sent, streams_output=self._streams_output)
        except Exception as error:
            with self._changed:
                self._is_submitting = False
            self._fail(_futures(tasks), error)
            return

        with self._changed:
            self._is_submitting = False

            # Do not warn of a late start if the array merely waits behind this executor's earlier tasks.
            new_tasks = len(self._admitted) + len(tasks)
            earlier_tasks = self._open_task_count - new_tasks
            array.warns_of_late_start = earlier_tasks <= 0

            for number, task in enumerate(tasks):
                # If all futures of a task were cancelled during the submission, cancel the task too.
                if task.open:
                    task.place = array, number
                else:
                    self._drop_task(array, number)
            self._arrays_to_poll.append(array)

    def _take_poll(self) -> Callable[[], None]:
        self._running_polls += 1
        return functools.partial(
            self._poll, [self._arrays_to_poll.popleft() for _ in range(min(len(self._arrays_to_poll), MAX_POLLED_ARRAYS))]
        )

    def _poll(self, arrays: list[Array]) -> None:
        """Long-polls the arrays, and queues their ended tasks for reading."""
        try:
            _jobs.wait_for_any(self._connection, arrays, Deadline(None), POLL_TIMEOUT)
            for array in arrays:
                if array.output:
                    array.output.poll()
        except Exception as error:
            with self._changed:
                futures = _futures(task for array in arrays for task in array.waiting.values())
            self._fail(futures, _outcome_unknown(error))

        with self._changed:
            self._running_polls -= 1
            for array in arrays:
                ended = [number for number in array.waiting if array.has_ended(number)]
                for number in ended:
                    self._tasks_to_read.append((array, number, array.waiting.pop(number)))
                if array.waiting:
                    self._arrays_to_poll.append(array)

    def _read_task(self, array: Array, number: int, task: Task) -> None:
        """Downloads the outcomes of an ended task, and completes its futures."""
        # Download without the lock. A task that no future waits for any more is not downloaded.
        chunk = None
        outcomes: list[Outcome] = []
        try:
            if array.output:
                array.output.finish(number)
            if task.open:
                chunk = Chunk(self._connection, array, number)
                answered = chunk.count_answered(len(task.futures))
                outcomes = [chunk.outcome(at) for at in range(answered)]
        except Exception as error:
            outcomes = [Outcome(error=_outcome_unknown(error)) for _ in task.futures]

        with self._changed:
            array.excess_bytes += chunk.size if chunk else 0
            self._note_read(array)

            # Update the estimates that decide when calls are admitted, and how many calls share a task.
            if self._pace:
                self._pace.note_end()
            if chunk and chunk.seconds is not None and task.kind and outcomes:
                self._durations.note(task.kind, len(outcomes), chunk.seconds)

            # A batched task may have ended before it reached all its calls. The calls without an outcome run again.
            self._queue_again(task, answered=len(outcomes))

        # Complete the futures without the lock, because that runs the user's callbacks.
        for future, outcome in zip(task.futures, outcomes, strict=False):
            if _batch.is_initializer_error(outcome.error):
                self._handle_initializer_error(array, outcome.error)
            self._guard_callbacks(self._settle, future, outcome)

        # `_queue_again` may have queued calls after `shutdown` cancelled the queue.
        if self._is_cancelled:
            self._cancel_all()

    def _queue_again(self, task: Task, answered: int) -> None:
        """Puts the calls of a task that have no outcome back at the front of the queue.

        If none of the calls has an outcome, any of them may have caused the failure. Each call then runs in a task of its own.
        """
        for future, call in reversed(list(zip(task.futures[answered:], task.calls[answered:], strict=False))):
            if future in self._open_futures:
                self._open_futures[future] = None
                self._queued[future] = call if answered else call._replace(kind=None)
                self._queued.move_to_end(future, last=False)
                if self._leave(task):
                    self._advance()

    def _handle_initializer_error(self, array: Array, error: WorkerError) -> None:
        """Handles a failed initializer.

        The calls that are not submitted yet fail. `_breaker` decides whether to cancel the array that was already submitted.
        """
        with self._changed:
            if not array.has_breaker:
                array.has_breaker = True
                _breaker.watch(array)

            # If the initializer has crashed, memory may have been short only for a moment, so the executor stays usable. If it has raised
            # an exception, the executor is broken.
            if not isinstance(error, InitializerFailed):
                return
            self._initializer_error = error
            unsent = [*_futures(self._admitted), *self._queued]
        self._fail(reversed(unsent), error)

    def _take_cancel(self) -> Callable[[], None]:
        array, tasks = next(iter(self._tasks_to_cancel.items()))
        # If futures still wait for other tasks of the array, cancel a single task. Otherwise, cancel the whole array with one request.
        id = array.task_id(tasks.pop()) if array.waiting else array.id
        if not (array.waiting and tasks):
            del self._tasks_to_cancel[array]
        return functools.partial(_submission.try_to_cancel, self._connection, "job", id, self._connection.timeout)

    def _fail(self, futures: Iterable[Future[Any]], error: Exception) -> None:
        for future in futures:
            self._guard_callbacks(self._settle, future, Outcome(error=error))

    def _guard_callbacks(self, complete: Callable[..., object], *arguments: object) -> None:
        """Calls `complete`, which completes a future and so runs the user's callbacks.

        `Future` catches an `Exception` from a callback, but not a `BaseException` such as `KeyboardInterrupt`. In a background thread, this
        method logs that error, so that the other futures still get their outcomes. In the user's thread, it logs `SystemExit`, and lets any
        other error propagate.
        """
        try:
            complete(*arguments)
        except BaseException as error:
            if threading.current_thread() not in self._threads and not isinstance(error, SystemExit):
                raise
            log.exception("hodei: a callback of a future failed")


def _futures(tasks: Iterable[Task]) -> list[Future[Any]]:
    return [future for task in tasks for future in task.futures]


def _outcome_unknown(error: Exception) -> OutcomeUnknown:
    return OutcomeUnknown(f"the call may have run, but its outcome cannot be read: {error}", not_done=False)


# This handler must run before the one in `_connection`, which cancels all remaining calls. It does, because atexit runs handlers in reverse
# order of registration.
@atexit.register
def _finish_all() -> None:
    """Waits for all futures at exit, as the standard executors do. Does not wait if the process exits because of Ctrl-C."""
    if not is_interrupt(getattr(sys, "last_value", None)):
        for executor in list(_busy):
            executor.shutdown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_busy.clear)
