"""Tracks an array of calls, and reads its outcomes.

An *array* is a job with many numbered tasks. Each task gets a *chunk* of the items, and calls the function for each item. The *outcome* of
a call is its value or its error. The task writes its outcomes to a result file, in the format that `_runner` defines.

`Batch` tracks which tasks have ended. `Chunk` reads the result file of one task.
"""

import functools
import io
import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Any, NamedTuple, TypeGuard
from urllib.parse import quote

from .._errors import Conflict, InitializerFailed, NotFound, RemoteError, TaskFailed, WorkerError
from ..api import _bundles, _downloads, _jobs
from ..api._connection import Connection, Json, Retry
from ..api._deadline import Deadline
from ..api._jobs import Job, reason_text
from ..send import _pickling, _warnings
from ..send._sent import Sent
from ..worker import _runner
from ._arrays import NO_PYTHON, NO_PYTHON_EXIT_CODE, is_pins
from ._exceptions import remote_exception, with_cell_sources

# These records apply to their own item and to all later items of the task.
FINAL_RECORDS = (_runner.CANNOT_LOAD, _runner.INITIALIZER_FAILED)
# The exception class for each kind of record that contains an error message.
ERRORS = {
    _runner.CRASHED: TaskFailed,
    _runner.CANNOT_LOAD: WorkerError,
    _runner.REFUSED: WorkerError,
    _runner.INITIALIZER_FAILED: InitializerFailed,
}

# If no task has started after this many seconds, a warning gives the reason. The warning is logged even if the cluster is only busy.
START_WARNING_DELAY = 15.0
NESTED_ADVICE = "this job keeps its own slot while it waits, so run fewer such jobs than there are slots, for example with max_parallel="

# The states of tasks.
OPEN, SUCCEEDED, UNSUCCESSFUL = range(3)


class Outcome(NamedTuple):
    value: Any = None
    error: BaseException | None = None


def is_initializer_error(error: BaseException | None) -> TypeGuard[WorkerError]:
    """Returns whether the error means that the initializer failed or crashed.

    An error with a `__cause__` does not count. Such an error was raised inside the user's function, for example by a nested map.
    """
    if not isinstance(error, WorkerError) or error.__cause__:
        return False
    return isinstance(error, InitializerFailed) or str(error).startswith(_runner.INITIALIZER_CRASHED)


class Batch(Job):
    """An array of calls, with the state of each of its tasks."""

    def __init__(self, connection: Connection, info: Json, *, cancel_on_interrupt: bool = False, sent: Sent | None = None) -> None:
        super().__init__(connection, info, cancel_on_interrupt=cancel_on_interrupt)
        self._sent = sent
        self.states = bytearray(info["array"]["tasks"])
        # Whether `states` is final. If it is, a task that is still `OPEN` has never started.
        self.is_over = False
        self.is_removed = False
        self.warns_of_late_start = True
        self._ended_tasks = 0

        # The job that pins the versions of the requirements, if the array depends on one.
        resolvers = ("job_" + it["job"].removeprefix("job_") for it in info["spec"].get("inputs") or [] if is_pins(it))
        self._resolver = next((Job(connection, {"id": id, "name": "requirements", "status": "PENDING"}) for id in resolvers), None)

    def cancel(self) -> None:
        super().cancel()
        if self._resolver:
            self._resolver._abandon()

    def _abandon(self) -> None:
        super()._abandon()
        if self._resolver:
            self._resolver._abandon()

    def _explain_if_stuck(self) -> None:
        super()._explain_if_stuck()
        if self._resolver and not self._ended_tasks:
            self._resolver._explain_if_stuck()

    def _blocker_warning(self, why: Json) -> str | None:
        if lasting := super()._blocker_warning(why):
            return lasting

        is_late = self.warns_of_late_start and time.monotonic() - self._known_since >= START_WARNING_DELAY
        if not is_late or why["blocker"] not in ("no_room", "limit", "share", "set_aside", "cluster_full"):
            return None

        counts = Retry(self._connection, 0).json("GET", self._path)["array"]
        self.warns_of_late_start = False
        if counts["running"] or counts["succeeded"] or counts["failed"]:
            return None

        text = f"no call has started ({why.get('blocker_text') or why['blocker']})"
        return f"{text}; {NESTED_ADVICE}" if "HODEI_JOB_ID" in os.environ else text

    @functools.cached_property
    def _resolver_error(self) -> TaskFailed | WorkerError | None:
        """The error of the resolver job, or None if that job has not failed."""
        with suppress(NotFound):
            if self._resolver and self._resolver.status in ("FAILED", "TIMEOUT"):
                resolver = Batch(self._connection, self._resolver.info)
                _jobs.wait_for_any(self._connection, [resolver], Deadline(None), at_most=0)
                error = Chunk(self._connection, resolver, 0).outcome(0).error
                return error if isinstance(error, TaskFailed | WorkerError) else None
        return None

    def has_ended(self, task: int) -> bool:
        return self.is_over or self.states[task] != OPEN

    def has_failed(self, task: int) -> bool:
        """Returns whether a task has failed or timed out, as opposed to being cancelled or deleted."""
        with suppress(NotFound):
            if self.states[task] == UNSUCCESSFUL:
                return self._connection.get(f"/jobs/{quote(self.task_id(task))}")["status"] in ("FAILED", "TIMEOUT")
        return False

    def decline_error(self, task: int) -> WorkerError | None:
        """Returns the error of a task that all workers have declined, or None for any other task."""
        return _decline_errors(self._connection.get(f"/jobs/{quote(self.task_id(task))}"))

    def read_input(self, path: str) -> bytes:
        content = io.BytesIO()
        _downloads.download_file(self._connection, self.id, path, content, inputs=True)
        return content.getvalue()

    def advice(self, missing: list[str]) -> str | None:
        """Returns advice on how to send one of the files that a call did not find."""
        return next(filter(None, map((self._sent or Sent([])).advice, missing)), None) if missing else None

    def task_id(self, task: int) -> str:
        return f"{self.id}[{task}]"

    def _awaited(self) -> Json:
        return {"job": self.id, "ended_tasks": self._ended_tasks}

    def _update(self, advance: Json) -> None:
        if not advance["job"]:
            self.states[:] = bytes(len(self.states))
            self.is_over = self.is_removed = True
            return

        counts = advance["job"]["array"]
        all_tasks = [[0, len(self.states) - 1]]
        # An archived array no longer lists which tasks succeeded. If all did, mark them so. Otherwise, mark all tasks as unsuccessful.
        ranges = advance["tasks"] or {"succeeded" if counts["succeeded"] == counts["tasks"] else "unsuccessful": all_tasks}
        for name, state in (("succeeded", SUCCEEDED), ("unsuccessful", UNSUCCESSFUL)):
            for first, last in ranges.get(name, []):
                self.states[first : last + 1] = bytes([state]) * (last + 1 - first)

        self._ended_tasks = counts["succeeded"] + counts["failed"] + counts["cancelled"]
        self._info = advance["job"]
        self.is_over = self._has_ended

    @functools.cached_property
    def _stop_cause(self) -> WorkerError | None:
        """The error that caused the array's other tasks to be cancelled, or None.

        There are two such errors: all workers have declined a task, or the initializer has failed and `_breaker` has stopped the array.
        """
        with suppress(NotFound):
            failed = list(self._connection.pages(f"{self._path}/tasks", status="FAILED"))
            for task in failed:
                if _decline_error(task["reason"]):
                    return self.decline_error(task["number"])
            if failed and SUCCEEDED not in self.states:
                return Chunk(self._connection, self, failed[0]["number"]).initializer_error
        return None

    def explain_task(self, task: int) -> TaskFailed | WorkerError:
        """Returns an error that explains why an ended task has recorded no outcome for some of its items."""
        if self.is_removed:
            return TaskFailed(f"{self} does not exist any more")
        if self.states[task] != SUCCEEDED and (error := self._resolver_error):
            # The job that installs the requirements has failed, so the task could not run.
            return error
        if self.states[task] == OPEN:
            # The array ended before this task started.
            return self._stop_cause or TaskFailed(f"task {task} of {self} did not start: {reason_text(self._info['reason'])}")

        try:
            info = self._connection.get(f"/jobs/{quote(self.task_id(task))}")
        except NotFound:
            info = {"reason": None}
        reason = info["reason"]

        # If the task was cancelled, another task's failure may be the cause. Otherwise, the workers may have declined this task.
        was_cancelled = not reason or reason["kind"] == "cancelled"
        cause = self._stop_cause if was_cancelled else _decline_errors(info)
        if cause:
            return cause

        # Give advice for the two errors that come from the shell script that looks for Python.
        if reason and reason.get("exit_code") == NO_PYTHON_EXIT_CODE:
            return WorkerError(NO_PYTHON.format(_runner.python_version()))
        if reason and reason["kind"] == "could_not_start" and "/bin/sh" in (reason.get("message") or ""):
            return WorkerError("the worker has no /bin/sh to look for Python: name the interpreter with python=")

        if self.states[task] == SUCCEEDED:
            return TaskFailed(f"the result of task {task} of {self} is lost")
        return TaskFailed(f"task {task} of {self} did not succeed: {reason_text(reason)}")


def _decline_errors(task: Json) -> WorkerError | None:
    """If workers have declined the task, returns one error that lists all their reasons. Otherwise, returns None.

    The last reason alone is not enough, because an earlier worker may have given the important one.
    """
    if not _decline_error(task["reason"]):
        return None
    errors = (_decline_error(it.get("reason")) for it in [*task["attempts"], task])
    messages = dict.fromkeys(str(error) for error in errors if error)
    kind = InitializerFailed if all(_runner.INITIALIZER_NEEDS in message for message in messages) else WorkerError
    return kind("\n".join(messages))


def _decline_error(reason: Json | None) -> WorkerError | None:
    """If the worker has declined the task, returns the runner's message as an error. Otherwise, returns None.

    A cluster does not report `cause` until its upgrade is finalized. So a decline is also recognized by the start of its message.
    """
    if not reason or reason["kind"] != "could_not_start":
        return None
    message = (reason.get("message") or "").strip()
    return WorkerError(message) if reason.get("cause") == "declined" or message.startswith("the worker ") else None


class Chunk:
    """The outcomes of an ended task. The constructor downloads the result file, and `outcome` unpickles one item at a time."""

    def __init__(self, connection: Connection, batch: Batch, task: int) -> None:
        self._batch = batch
        self._task = task
        self._lock = threading.Lock()

        # A small result file may already have arrived with a long poll. Otherwise, download the file, unless the task never started.
        inlined = batch._take_inlined(task)
        self._file: IO[bytes] = _bundles.spool(self) if inlined is None else io.BytesIO(inlined)
        if inlined is None and batch.states[task] != OPEN:
            try:
                _downloads.download_file(connection, quote(batch.task_id(task)), _runner.RESULT, self._file)
            except (NotFound, Conflict):
                # The task has left no result file. Discard any part that was downloaded.
                self._file.truncate(0)
        self.size = self._file.seek(0, io.SEEK_END)

        # The kind, offset and size of each item's record.
        self._records: list[tuple[int, int, int]] = []
        self._is_finished = False
        # The total duration of an executor's calls, in seconds. The runner reports no duration for a map, or after a crash.
        self.seconds: float | None = None

        # FINISHED and SPENT records describe the whole task. The other records describe one item each.
        for kind, start, size in list(_runner.records(self._file)):
            if kind == _runner.FINISHED:
                self._is_finished = True
                _warnings.warn_of(self._read(start, size))
            elif kind == _runner.SPENT:
                self.seconds = _runner.SECONDS.unpack(self._read(start, size))[0]
            elif kind != _runner.RUNNING:
                # A RUNNING record is incomplete, so only the other kinds count as outcomes.
                self._records.append((kind, start, size))

    def _read(self, start: int, size: int) -> bytes:
        self._file.seek(start)
        return self._file.read(size)

    @property
    def initializer_error(self) -> WorkerError | None:
        """If the initializer failed before the task's first call, the error of that failure. Otherwise, None."""
        if any(kind not in FINAL_RECORDS for kind, _, _ in self._records):
            return None
        error = self.outcome(0).error if self._records else self._batch.decline_error(self._task)
        return error if is_initializer_error(error) else None

    def failed(self, count: int) -> Iterator[int]:
        """Yields the positions of the items that returned no value. `count` is the number of the task's items."""
        return (at for at in range(count) if at >= len(self._records) or self._records[at][0] != _runner.RETURNED)

    def count_answered(self, count: int) -> int:
        """Returns how many of the `count` calls in an executor's task have a final outcome.

        The remaining calls must run again. The task ended before it reached them, because another call was slow or crashed.
        """
        recorded = len(self._records)
        if count == 1 or recorded >= count or (recorded and self._records[-1][0] == _runner.INITIALIZER_FAILED):
            return count
        return recorded if self._is_finished or self._batch.has_failed(self._task) else count

    def outcome(self, at: int) -> Outcome:
        """Returns the value or the error of the item at position `at`."""
        has_final_record = bool(self._records) and self._records[-1][0] in FINAL_RECORDS
        if at >= len(self._records) and not has_final_record:
            # No record applies to this item. Each such item gets its own copy of the task's error.
            return Outcome(error=type(self._missing_error)(*self._missing_error.args))

        # If the item has no record of its own, the last record applies to it.
        kind, start, size = self._records[min(at, len(self._records) - 1)]
        with self._lock:
            self._file.seek(start)
            if kind == _runner.RETURNED:
                try:
                    return Outcome(_pickling.load(self._file))
                except Exception as cause:
                    error = RemoteError(f"this process cannot unpickle the result: {type(cause).__name__}: {cause}")
                    error.__cause__ = cause
                    return Outcome(error=error)
            content = self._file.read(size)

        return Outcome(error=self._recorded_error(kind, content))

    def _recorded_error(self, kind: int, content: bytes) -> BaseException:
        """Returns the error that a record describes.

        The record's text may end with the paths of missing files. They are replaced by advice on how to send those files.
        """
        if kind == _runner.RAISED:
            summary, text, exception = _pickling.load(content)
            traceback, *missing = text.split(_runner.MISSING_FILE)
            return remote_exception(summary, with_cell_sources(traceback), exception, self._batch.advice(missing))

        text, *missing = content.decode().split(_runner.MISSING_FILE)
        if advice := self._batch.advice(missing):
            text = f"{text}\n{advice}"
        return ERRORS[kind](text)

    @functools.cached_property
    def _missing_error(self) -> Exception:
        error = self._batch.explain_task(self._task)
        if not self.size and self._batch._info["spec"].get("setup_timeout") and str(error).endswith("timed out"):
            return TaskFailed(f"{error} before its first call: if the initializer needs longer, pass more as setup_timeout=")
        return error
