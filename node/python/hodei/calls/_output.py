"""Implements `stream_output`: copies the output of an array's tasks to this process's `sys.stdout` and `sys.stderr`.

For a map, the thread that waits for the results does the copying, so that a notebook shows the output in the waiting cell. The logs are
polled, because following them would take one connection and one thread per task.
"""

import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from urllib.parse import quote

from .._errors import Conflict, HodeiError, NotFound
from ..api import _logs
from ..api._connection import Retry
from ..api._logs import LineBuffer, Part
from ._batch import OPEN, Batch

POLL_INTERVAL = 0.5
# The seconds that one poll may spend on reading logs. A poll starts with the tasks that were read least recently.
POLL_BUDGET = 1.0
# The seconds to keep trying to read the last output of an ended task. After that, the task's result is returned without the output.
FINISH_TIMEOUT = 10.0

_show_lock = threading.RLock()
# If the last line written to stdout or stderr is unfinished, this maps the stream's name to the buffer of the task that wrote the line.
_unfinished: dict[str, LineBuffer] = {}


def show(source: LineBuffer, parts: list[Part]) -> None:
    """Writes one task's output to stdout and stderr. If another task has left a line unfinished, starts a new line first."""
    if not parts:
        return

    # tqdm clears its progress bars for the write, and redraws them below the text.
    tqdm = sys.modules.get("tqdm")
    with _show_lock, tqdm.tqdm.external_write_mode() if tqdm else nullcontext():
        for part in parts:
            start = "" if _unfinished.pop(part.stream, source) is source else "\n"
            end = "" if part.is_partial else "\n"
            if part.is_partial:
                _unfinished[part.stream] = source
            if stream := sys.stderr if part.stream == "stderr" else sys.stdout:
                stream.write(start + part.text + end)

        for stream in filter(None, (sys.stdout, sys.stderr)):
            stream.flush()


class Output:
    """Shows the output of an array's tasks, and remembers how much of each has been shown."""

    def __init__(self, batch: Batch) -> None:
        self._batch = batch
        self._connection = batch._connection
        self._lock = threading.Lock()
        # For each running task, the id of the last event that was shown. The dict is ordered from the least to the most recently read task.
        self._positions: dict[int, str] = {}
        self._lines: defaultdict[int, LineBuffer] = defaultdict(LineBuffer)
        self._finished: set[int] = set()
        self._poll_at = time.monotonic() + POLL_INTERVAL

    def poll(self) -> None:
        """Shows the new output of the running tasks, at most once per `POLL_INTERVAL`."""
        if time.monotonic() < self._poll_at or self._batch.is_over:
            return

        with self._lock, self._errors_as_warnings():
            deadline = time.monotonic() + POLL_BUDGET
            running = self._running()
            never_read = sorted(running.keys() - self._positions.keys())
            read_before = [task for task in self._positions if task in running]
            for task in never_read + read_before:
                if task not in self._finished and time.monotonic() < deadline:
                    self._copy(task, running[task], has_ended=False)
        self._poll_at = time.monotonic() + POLL_INTERVAL

    def finish(self, task: int) -> None:
        """Shows the remaining output of an ended task, unless that has been done."""
        if task in self._finished:
            return
        with self._lock, self._errors_as_warnings():
            if task not in self._finished and self._batch.states[task] != OPEN:
                self._finished.add(task)
                job = Retry(self._connection, FINISH_TIMEOUT).json("GET", f"/jobs/{quote(self._batch.task_id(task))}", quiet=True)
                self._copy(task, job["id"], has_ended=True)
                del self._positions[task]
                if lines := self._lines.pop(task, None):
                    show(lines, lines.finish())

    def finish_ended(self) -> None:
        for task in [task for task, state in enumerate(self._batch.states) if state != OPEN and task not in self._finished]:
            self.finish(task)

    def _running(self) -> dict[int, str]:
        """Returns the job id of each running task, by task number."""
        tasks = self._connection.items(f"{self._batch._path}/tasks", 0, status="RUNNING", limit=1000)
        return {task["number"]: task["job_id"] for task in tasks if task["job_id"]}

    def _copy(self, task: int, job: str, has_ended: bool) -> None:
        self._positions[task] = last = self._positions.pop(task, "")
        retry = Retry(self._connection, FINISH_TIMEOUT if has_ended else 0)
        for event in _logs.events(retry, job, has_ended, last):
            self._positions[task] = event.id
            lines = self._lines[task]
            show(lines, lines.add(event) + lines.take_urgent())

    @contextmanager
    def _errors_as_warnings(self) -> Iterator[None]:
        """Turns errors into warnings, so that no call fails because its output cannot be read or shown."""
        try:
            yield
        except (NotFound, Conflict):
            # The task has never started, or was removed.
            pass
        except (HodeiError, OSError, ValueError) as error:
            self._connection.warn("output", f"cannot show the output of {self._batch}: {error}")
