"""Calls as an array. Each task gets one chunk of the items, and returns a file with their outcomes (`_runner`)."""

import functools
import io
import linecache
import os
import re
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import IO, Any, NamedTuple, TypeGuard
from urllib.parse import quote

from .._errors import Conflict, InitializerFailed, InvalidRequest, NotFound, RemoteError, RemoteTraceback, TaskFailed, WorkerError
from ..api import _files, _jobs, _options
from ..api._connection import Connection, Json, Retry
from ..api._files import Bundle
from ..api._jobs import Deadline, Job, reason_text
from ..api._options import CallOptions
from ..send import _environment, _pickling
from ..send._sent import Sent
from ..worker import _runner, _venvs

# A bundle holds 200,000 files.
MAX_TASKS = 190_000
# Of a job file and its array.
OWN_FIELDS = {"command", "run", "bundles", "outputs", "idempotency_key", "warm", "ids", "count", "entries"}
# Calls also run without these fields, which a node of release 0.4.0 refuses.
HINTS = ("warm", "setup_timeout")
NO_PYTHON = "the worker has no {} in its PATH: install it, or pass python= or image="
NO_PYTHON_EXIT_CODE = 127
FIND_PYTHON = """\
for python in python{0}.{1} python3 python; do
  if command -v $python > /dev/null; then exec $python -u "$@"; fi
done
echo "no Python in $PATH" >&2
[ -z "$HODEI_DECLINE" ] || echo "{3}" > "$HODEI_DECLINE"
exit {2}"""
# A frame of a traceback that is in a notebook's cell, and has no source line.
CELL_FRAME = re.compile(r'(?m)^  File "(.*/ipykernel_\d+/\d+\.py|<ipython-input-.*>)", line (\d+), in .*\n(?!    )')
# The records that also stand for all items after them, and the errors of all that are a text.
FINAL_RECORDS = (_runner.CANNOT_LOAD, _runner.INITIALIZER_FAILED)
ERRORS = {
    _runner.CRASHED: TaskFailed,
    _runner.CANNOT_LOAD: WorkerError,
    _runner.REFUSED: WorkerError,
    _runner.INITIALIZER_FAILED: InitializerFailed,
}

# If no task has started after so many seconds, the caller is told why, even if the cluster is only busy.
START_WARNING_DELAY = 15.0
NESTED_ADVICE = "this job keeps its own slot while it waits, so run fewer such jobs than there are slots, for example with max_parallel="

# The states of tasks.
OPEN, SUCCEEDED, UNSUCCESSFUL = range(3)


class Outcome(NamedTuple):
    value: Any = None
    error: BaseException | None = None


def call_spec(options: CallOptions, base: Json | None = None) -> Json:
    """The job file of the tasks, but for their number and their files."""
    given = options.get("spec") or {}
    if taken := (given.keys() & OWN_FIELDS) | (given.get("array", {}).keys() & OWN_FIELDS):
        raise ValueError(f"spec: calls of functions set {min(taken)!r} themselves")
    spec = _options.job_file(options, base)
    arguments = [_runner.RUNNER, _runner.python_version()]
    if python := options.get("python"):
        spec["command"] = {"shell": {"cmd": python, "args": ["-u", *arguments]}}
    elif not base:
        script = FIND_PYTHON.format(*sys.version_info[:2], NO_PYTHON_EXIT_CODE, NO_PYTHON.format(_runner.python_version()))
        spec["command"] = {"shell": {"cmd": "/bin/sh", "args": ["-c", script, "sh", *arguments]}}
    return {**spec, "outputs": [{"path": _runner.RESULT, "optional": True}]}


def submit(connection: Connection, spec: Json, tasks: int, bundles: Sequence[Bundle], **options: Any) -> Json:
    """Starts an array. Removes from `spec` the hints that the cluster does not know."""
    while True:
        body = {"spec": {**spec, "array": {**spec.get("array", {}), "ids": f"0-{tasks - 1}"}}}
        try:
            return _jobs.submit(connection, "/jobs", body, bundles, **options)
        except InvalidRequest as error:
            field = (error.field or "").removeprefix("spec.")
            if field not in HINTS or field not in spec or "expected one of" not in str(error):
                raise
            del spec[field]


def is_pins(input: object) -> bool:
    """Whether an input of a job is the output of a resolver (`_pins`)."""
    return isinstance(input, dict) and input.get("to") == _venvs.PINS_INPUT


def is_initializer_error(error: BaseException | None) -> TypeGuard[WorkerError]:
    """Whether the initializer has failed or crashed. An error with a cause was raised by a call, for example by a map of its own."""
    if not isinstance(error, WorkerError) or error.__cause__:
        return False
    return isinstance(error, InitializerFailed) or str(error).startswith(_runner.INITIALIZER_CRASHED)


class Batch(Job):
    """An array of calls, and which of its tasks have ended."""

    def __init__(self, connection: Connection, info: Json, *, cancel_on_interrupt: bool = False, sent: Sent | None = None) -> None:
        super().__init__(connection, info, cancel_on_interrupt=cancel_on_interrupt)
        self._sent = sent
        self.states = bytearray(info["array"]["tasks"])
        # Whether `states` is final. Tasks that are open then never started.
        self.is_over = False
        self.is_removed = False
        self.warns_of_late_start = True
        self._ended_tasks = 0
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

    def _blocker(self, why: Json) -> str | None:
        if lasting := super()._blocker(why):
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
        """Why the resolver has failed, if it has."""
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
        """Whether a task has ended for a fault of its own. One that was cancelled or removed has not."""
        with suppress(NotFound):
            if self.states[task] == UNSUCCESSFUL:
                return self._connection.get(f"/jobs/{quote(self.task_id(task))}")["status"] in ("FAILED", "TIMEOUT")
        return False

    def decline_error(self, task: int) -> WorkerError | None:
        """The error of a task that all workers have declined."""
        return _all_declines(self._connection.get(f"/jobs/{quote(self.task_id(task))}"))

    def read_input(self, path: str) -> bytes:
        content = io.BytesIO()
        _files.download_file(self._connection, self.id, path, content, inputs=True)
        return content.getvalue()

    def advice(self, missing: list[str]) -> str | None:
        """How to send one of the files that a call has not found."""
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
        counts, all_tasks = advance["job"]["array"], [[0, len(self.states) - 1]]
        # The archive does not say which tasks have failed.
        ranges = advance["tasks"] or {"succeeded" if counts["succeeded"] == counts["tasks"] else "unsuccessful": all_tasks}
        for name, state in (("succeeded", SUCCEEDED), ("unsuccessful", UNSUCCESSFUL)):
            for first, last in ranges.get(name, []):
                self.states[first : last + 1] = bytes([state]) * (last + 1 - first)
        self._ended_tasks = counts["succeeded"] + counts["failed"] + counts["cancelled"]
        self._info = advance["job"]
        self.is_over = self._has_ended

    @functools.cached_property
    def _stop_cause(self) -> WorkerError | None:
        """The failure that has cancelled the other tasks: all workers have declined a task, or the initializer fails (`_breaker`)."""
        with suppress(NotFound):
            failed = self._connection.get(f"{self._path}/tasks", status="FAILED", limit=1000)["items"]
            for task in (task for task in failed if _declined(task["reason"])):
                return self.decline_error(task["number"])
            if failed and SUCCEEDED not in self.states:
                return Chunk(self._connection, self, failed[0]["number"]).initializer_error
        return None

    def explain_task(self, task: int) -> TaskFailed | WorkerError:
        """Why an item of a task that has ended has no outcome."""
        if self.is_removed:
            return TaskFailed(f"{self} does not exist any more")
        if self.states[task] != SUCCEEDED and (error := self._resolver_error):
            return error
        if self.states[task] == OPEN:
            return self._stop_cause or TaskFailed(f"task {task} of {self} did not start: {reason_text(self._info['reason'])}")
        try:
            info = self._connection.get(f"/jobs/{quote(self.task_id(task))}")
        except NotFound:
            info = {"reason": None}
        reason = info["reason"]
        if cause := self._stop_cause if not reason or reason["kind"] == "cancelled" else _all_declines(info):
            return cause
        if reason and reason.get("exit_code") == NO_PYTHON_EXIT_CODE:
            return WorkerError(NO_PYTHON.format(_runner.python_version()))
        if reason and reason["kind"] == "could_not_start" and "/bin/sh" in (reason.get("message") or ""):
            return WorkerError("the worker has no /bin/sh to look for Python: name the interpreter with python=")
        if self.states[task] == SUCCEEDED:
            return TaskFailed(f"the result of task {task} of {self} is lost")
        return TaskFailed(f"task {task} of {self} did not succeed: {reason_text(reason)}")


def _all_declines(task: Json) -> WorkerError | None:
    """Workers may decline for different reasons, and the last one need not be the one that matters."""
    if not _declined(task["reason"]):
        return None
    errors = (_declined(it.get("reason")) for it in [*task["attempts"], task])
    messages = dict.fromkeys(str(error) for error in errors if error)
    kind = InitializerFailed if all(_runner.INITIALIZER_NEEDS in message for message in messages) else WorkerError
    return kind("\n".join(messages))


def _declined(reason: Json | None) -> WorkerError | None:
    """The runner's own words, if no worker was fit. A cluster that is not finalized does not name the cause."""
    if not reason or reason["kind"] != "could_not_start":
        return None
    message = (reason.get("message") or "").strip()
    return WorkerError(message) if reason.get("cause") == "declined" or message.startswith("the worker ") else None


class Chunk:
    """The outcomes of a task that has ended. They are downloaded at once, and unpickled one by one."""

    def __init__(self, connection: Connection, batch: Batch, task: int) -> None:
        self._batch, self._task = batch, task
        self._lock = threading.Lock()
        brought = batch._take(task)
        self._file: IO[bytes] = _files.spool(self) if brought is None else io.BytesIO(brought)
        if brought is None and batch.states[task] != OPEN:
            try:
                _files.download_file(connection, quote(batch.task_id(task)), _runner.RESULT, self._file)
            except (NotFound, Conflict):
                self._file.truncate(0)
        self.size = self._file.seek(0, io.SEEK_END)
        self._records: list[tuple[int, int, int]] = []
        self._is_finished = False
        # How long the calls of an executor have taken, if one process has made them all.
        self.seconds: float | None = None
        for kind, start, size in list(_runner.records(self._file)):
            if kind == _runner.FINISHED:
                self._is_finished = True
                _environment.warn_of(self._read(start, size))
            elif kind == _runner.SPENT:
                self.seconds = _runner.SECONDS.unpack(self._read(start, size))[0]
            elif kind != _runner.RUNNING:
                self._records.append((kind, start, size))

    def _read(self, start: int, size: int) -> bytes:
        self._file.seek(start)
        return self._file.read(size)

    @property
    def initializer_error(self) -> WorkerError | None:
        """The error of all its items, if the initializer has failed before the first call."""
        if any(kind not in FINAL_RECORDS for kind, _, _ in self._records):
            return None
        error = self.outcome(0).error if self._records else self._batch.decline_error(self._task)
        return error if is_initializer_error(error) else None

    def failed(self, count: int) -> Iterator[int]:
        """Which of its `count` items have no value."""
        return (at for at in range(count) if at >= len(self._records) or self._records[at][0] != _runner.RETURNED)

    def count_answered(self, count: int) -> int:
        """Of the `count` calls of an executor's task, so many have their outcome. The others are victims of a neighbour."""
        recorded = len(self._records)
        if count == 1 or recorded >= count or (recorded and self._records[-1][0] == _runner.INITIALIZER_FAILED):
            return count
        return recorded if self._is_finished or self._batch.has_failed(self._task) else count

    def outcome(self, at: int) -> Outcome:
        if at >= len(self._records) and not (self._records and self._records[-1][0] in FINAL_RECORDS):
            return Outcome(error=type(self._missing)(*self._missing.args))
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
        if kind == _runner.RAISED:
            summary, text, exception = _pickling.load(content)
            traceback, *missing = text.split(_runner.MISSING_FILE)
            return Outcome(error=_raised(summary, _with_cell_sources(traceback), exception, self._batch.advice(missing)))
        text, *missing = content.decode().split(_runner.MISSING_FILE)
        return Outcome(error=ERRORS[kind](f"{text}\n{advice}" if (advice := self._batch.advice(missing)) else text))

    @functools.cached_property
    def _missing(self) -> Exception:
        error = self._batch.explain_task(self._task)
        if not self.size and self._batch._info["spec"].get("setup_timeout") and str(error).endswith("timed out"):
            return TaskFailed(f"{error} before its first call: if the initializer needs longer, pass more as setup_timeout=")
        return error


def _with_cell_sources(traceback: str) -> str:
    """Only this process has the source of a notebook's cells. IPython names each by its hash."""

    def with_source(frame: re.Match[str]) -> str:
        source = linecache.getline(frame[1], int(frame[2])).strip()
        return f"{frame[0]}    {source}\n" if source else frame[0]

    return CELL_FRAME.sub(with_source, traceback)


def _raised(summary: str, traceback: str, exception: bytes | None, advice: str | None) -> BaseException:
    error: object = None
    with suppress(Exception):
        error = _pickling.load(exception or b"")
    # SystemExit would end this process, and StopIteration a loop over results.
    if not isinstance(error, Exception) or isinstance(error, StopIteration):
        error = RemoteError(summary)
    if advice:
        _add_advice(error, advice)
        traceback += advice
    error.__cause__ = RemoteTraceback(f"on the worker\n{traceback.rstrip()}")
    return error


def _add_advice(error: Exception, advice: str) -> None:
    """The error keeps its type, so that the caller's handlers work."""
    if isinstance(error, OSError) and error.strerror:
        error.strerror += f" ({advice})"
    elif isinstance(error, OSError) and len(error.args) == 1:
        error.args = (f"{error.args[0]} ({advice})",)
    else:
        error.__dict__.setdefault("__notes__", []).append(advice)
