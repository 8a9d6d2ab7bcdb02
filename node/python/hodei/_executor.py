"""A `concurrent.futures.Executor` on a cluster.

`submit` pickles a call and queues it. All that are queued become one array, with a task for each. A few threads take whatever step is
due, and exit when none is:

    queued ── submit ──► waiting ── poll ──► ended ── download ──► the future is done
                            └── the future is cancelled ──► cancel its task, or the array
"""

import atexit
import concurrent.futures
import functools
import itertools
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

from . import _batch, _files, _jobs, _options, _pickling
from ._batch import Batch, Chunk, Outcome
from ._connection import Connection, log
from ._environment import Environment
from ._errors import OutcomeUnknown
from ._jobs import CANCEL_TIMEOUT, Deadline
from ._options import CallOptions

P = ParamSpec("P")
T = TypeVar("T")

MAX_THREADS = 8
MAX_POLLS = 4
# While all polls are busy, a new array waits so long for one.
POLL_TIMEOUT = 1.0
# Of the calls in an array, and of the arrays in a poll.
MAX_BATCH = 1000

# The executors that have work.
_busy: set["Executor"] = set()


class Executor(concurrent.futures.Executor):
    """Runs each call as a task. A future is pending until it is done, so it can be cancelled at any time."""

    def __init__(self, connection: Connection, max_workers: int | None, options: CallOptions) -> None:
        _options.check(options, CallOptions)
        self._connection = connection
        self._limit = _options.positive("max_workers", max_workers)
        self._spec = _options.merged({"name": "executor", "labels": {"python": "executor"}}, _batch.call_spec(options))
        self._environment = Environment(options)
        self._sent = _files.sent(_options.as_list(options.get("send")), keep_packages=True)

        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._is_shut_down = False
        # The futures that nobody has claimed, with their task once they have one.
        self._open: dict[Future[Any], tuple[Batch, int] | None] = {}
        self._queued: dict[Future[Any], bytes] = {}
        self._waiting: dict[Batch, dict[int, Future[Any]]] = {}
        self._unpolled: deque[Batch] = deque()
        self._ended: deque[tuple[Batch, int, Future[Any]]] = deque()
        self._cancelled: dict[Batch, list[int]] = {}
        self._threads: set[threading.Thread] = set()
        self._polls = 0
        self._is_submitting = False

    @functools.cached_property
    def _max_workers(self) -> int:
        """Dask submits so many calls at once."""
        return self._limit or _batch.count_slots(self._connection, self._spec)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        try:
            call = _pickling.dumps([(fn, args, kwargs)], "the function or its arguments")
        except Exception as error:
            call = b""
            future.set_exception(error)
        if os.getpid() != self._pid:
            raise RuntimeError("an executor cannot be used after a fork: create another")
        with self._changed:
            if self._is_shut_down or self._connection.is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if call:
                self._open[future], self._queued[future] = None, call
                self._start_thread()
                if not self._threads:
                    del self._open[future], self._queued[future]
                    raise RuntimeError("cannot schedule new futures: no thread can be started")
                future.add_done_callback(self._on_done)
        return future

    def map(
        self, fn: Callable[..., T], *iterables: Iterable[Any], timeout: float | None = None, chunksize: int = 1, **more: Any
    ) -> Iterator[T]:
        """As that of `ProcessPoolExecutor`: a task makes `chunksize` calls."""
        size, calls = _options.positive("chunksize", chunksize), zip(*iterables, strict=False)
        if size == 1:
            return super().map(fn, *iterables, timeout=timeout, **more)
        chunks = iter(lambda: list(itertools.islice(calls, size)), [])
        return itertools.chain.from_iterable(super().map(lambda chunk: [fn(*call) for call in chunk], chunks, timeout=timeout, **more))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """With `cancel_futures`, calls that run are cancelled, too."""
        if os.getpid() != self._pid:
            return
        with self._changed:
            self._is_shut_down = True
        if cancel_futures:
            self._cancel_all()
        if wait:
            try:
                self._wait_until_idle(None)
            except KeyboardInterrupt:
                self._abandon()
                raise

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        if isinstance(error, KeyboardInterrupt):
            self._abandon()
        else:
            self.shutdown()

    def _abandon(self) -> None:
        self.shutdown(wait=False, cancel_futures=True)
        if os.getpid() == self._pid:
            self._wait_until_idle(2 * CANCEL_TIMEOUT)

    def _cancel_all(self) -> None:
        with self._changed:
            futures = list(self._open)
        # The newest first, so that no queued call takes the place of a cancelled one.
        for future in reversed(futures):
            future.cancel()

    def _wait_until_idle(self, timeout: float | None) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: len(self._threads - {threading.current_thread()}) <= self._polls and not self._has_work(), timeout
            )

    def _has_work(self) -> bool:
        return bool(self._open or self._cancelled)

    def _on_done(self, future: Future[Any]) -> None:
        if future.cancelled():
            self._settle(future, None)

    def _settle(self, future: Future[Any], outcome: Outcome | None) -> None:
        """Completes a future, once. Without an outcome, its task is cancelled."""
        with self._changed:
            if future not in self._open:
                return
            self._queued.pop(future, None)
            if (place := self._open.pop(future)) and self._waiting.get(place[0], {}).pop(place[1], None):
                self._cancelled.setdefault(place[0], []).append(place[1])
            self._start_thread()
            self._changed.notify_all()
        if future.set_running_or_notify_cancel() and outcome:
            if outcome.error is None:
                future.set_result(outcome.value)
            else:
                future.set_exception(outcome.error)

    def _start_thread(self) -> None:
        if len(self._threads) < MAX_THREADS and self._due_step():
            thread = threading.Thread(target=self._work, name="hodei-executor", daemon=True)
            # No thread starts while the interpreter exits. Any one that runs can take all steps.
            with suppress(RuntimeError):
                thread.start()
                self._threads.add(thread)
                _busy.add(self)
                self._connection.defer(self._abandon)

    def _due_step(self) -> Callable[[], Callable[[], None]] | None:
        """A function that takes the next step's work off the queues, and returns the step."""
        if self._cancelled:
            return self._take_cancel
        if self._queued and not self._is_submitting and self._free_places() > 0:
            return self._take_submit
        if self._ended:
            return lambda: functools.partial(self._download, *self._ended.popleft())
        return self._take_poll if self._unpolled and self._polls < MAX_POLLS else None

    def _work(self) -> None:
        while True:
            with self._changed:
                if not (take := self._due_step()):
                    self._threads.remove(threading.current_thread())
                    if not self._threads:
                        _busy.discard(self)
                        self._connection.forget(self._abandon)
                    self._changed.notify_all()
                    return
                step = take()
                self._start_thread()
                self._changed.notify_all()
            try:
                step()
            except BaseException:
                # Futures catch only an `Exception` of their callbacks.
                log.exception("hodei: a callback of a future failed")

    def _free_places(self) -> int:
        return min(MAX_BATCH, self._limit - (len(self._open) - len(self._queued))) if self._limit else MAX_BATCH

    def _take_submit(self) -> Callable[[], None]:
        calls = {future: self._queued.pop(future) for future in list(itertools.islice(self._queued, self._free_places()))}
        self._is_submitting = True
        return functools.partial(self._submit, calls)

    def _submit(self, calls: dict[Future[Any], bytes]) -> None:
        try:
            bundle = _batch.call_bundle(_pickling.dumps((None, False), "nothing"), calls.values(), self._environment.files())
            body = {"spec": _batch.with_tasks(self._spec, len(calls))}
            info = _jobs.submit(self._connection, "/jobs", body, [*self._sent, bundle], keep=False, patience=self._connection.outage)
            batch = Batch(self._connection, info)
        except Exception as error:
            with self._changed:
                self._is_submitting = False
            self._fail(calls, error)
            return
        with self._changed:
            self._is_submitting = False
            self._waiting[batch] = {}
            for task, future in enumerate(calls):
                if future in self._open:
                    self._open[future], self._waiting[batch][task] = (batch, task), future
                else:
                    self._cancelled.setdefault(batch, []).append(task)
            self._unpolled.append(batch)

    def _take_poll(self) -> Callable[[], None]:
        self._polls += 1
        return functools.partial(self._poll, [self._unpolled.popleft() for _ in range(min(len(self._unpolled), MAX_BATCH))])

    def _poll(self, batches: list[Batch]) -> None:
        try:
            _jobs.wait_for_any(self._connection, batches, Deadline(None), POLL_TIMEOUT)
        except Exception as error:
            with self._changed:
                futures = [future for batch in batches for future in self._waiting[batch].values()]
            self._fail(futures, _unknown(error))
        with self._changed:
            self._polls -= 1
            for batch in batches:
                waiting = self._waiting[batch]
                self._ended.extend([(batch, task, waiting.pop(task)) for task in list(waiting) if batch.has_ended(task)])
                if waiting:
                    self._unpolled.append(batch)
                else:
                    del self._waiting[batch]

    def _download(self, batch: Batch, task: int, future: Future[Any]) -> None:
        try:
            outcome = None if future.cancelled() else Chunk(self._connection, batch, task).outcome(0)
        except Exception as error:
            outcome = Outcome(error=_unknown(error))
        self._settle(future, outcome)

    def _take_cancel(self) -> Callable[[], None]:
        batch, tasks = next(iter(self._cancelled.items()))
        # If nobody waits for another task, one request cancels them all.
        is_wanted = bool(self._waiting.get(batch))
        id = batch.task_id(tasks.pop()) if is_wanted else batch.id
        if not (is_wanted and tasks):
            del self._cancelled[batch]
        return functools.partial(_jobs.try_to_cancel, self._connection, "job", id, self._connection.timeout)

    def _fail(self, futures: Iterable[Future[Any]], error: Exception) -> None:
        for future in futures:
            with suppress(SystemExit):
                self._settle(future, Outcome(error=error))


def _unknown(error: Exception) -> OutcomeUnknown:
    return OutcomeUnknown(f"the call may have run, but its outcome cannot be read: {error}", not_done=False)


# Runs before the connections are closed, which cancels what is left.
@atexit.register
def _finish_all() -> None:
    """As with any executor, the process exits when the futures are done; after Ctrl-C, at once."""
    if not isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
        for executor in list(_busy):
            executor.shutdown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_busy.clear)
