"""Cancels an array whose initializer fails on every worker. Otherwise, each remaining task would run the initializer in vain.

A single failure is not enough. One worker may be faulty, or a GPU may have had one process too many. The array is cancelled only if all of
these conditions hold:

- Every task that has ended has failed in the initializer.
- The tasks that were running at the time of the first failure have ended too. Until then, one of them might be in a long call.
- Every running task is on a worker on which the initializer has failed before.
- No running task has reported that its initializer succeeded.

A background thread watches the array, because the user's code stops waiting at the first exception. The thread exits when a task ends for
any other reason, when the array ends, or when the connection is closed.
"""

import math
import threading
from contextlib import suppress

from .._errors import HodeiError
from ..api import _jobs
from ..api._connection import Json
from ..api._deadline import Deadline
from ._batch import OPEN, SUCCEEDED, UNSUCCESSFUL, Batch, Chunk


def watch(batch: Batch) -> None:
    """Starts a thread that watches the array. Does nothing if the array has ended, has a single task, or belongs to another user."""
    if batch.is_over or len(batch.states) == 1 or batch._info["submitted_by"] != batch._connection.caller:
        return

    # Python refuses to start a thread while the interpreter exits.
    with suppress(RuntimeError):
        threading.Thread(target=_Breaker(batch).run, name="hodei-breaker", daemon=True).start()


class _Breaker:
    def __init__(self, batch: Batch) -> None:
        self._connection = batch._connection
        # The breaker polls its own copy of the batch, because other threads update the original. The copy logs no warnings, or the user
        # would see them twice.
        self._batch = Batch(batch._connection, batch._info)
        self._batch._next_explanation = math.inf
        # The tasks that have failed in the initializer.
        self._failed: set[int] = set()
        # The tasks that were running when the breaker saw the first failure.
        self._awaited: set[int] | None = None

    def run(self) -> None:
        # Errors can be ignored here, because the caller's own requests report an outage.
        with suppress(HodeiError):
            while self._has_only_failed(_jobs.MAX_WAIT):
                if self._failed and self._has_failed_everywhere():
                    # Further tasks may have ended during the check.
                    if self._has_only_failed(0):
                        self._batch.cancel()
                    return

    def _has_only_failed(self, timeout: float) -> bool:
        """Waits for more tasks to end. Returns True if the array is still running and every ended task failed in the initializer."""
        batch = self._batch
        _jobs.wait_for_any(self._connection, [batch], Deadline(None), timeout)
        if self._connection.is_closed or batch.is_over or SUCCEEDED in batch.states:
            return False

        new = {task for task, state in enumerate(batch.states) if state == UNSUCCESSFUL} - self._failed
        self._failed |= new
        return all(Chunk(self._connection, batch, task).initializer_error for task in new)

    def _has_failed_everywhere(self) -> bool:
        running = [*self._tasks("SCHEDULED"), *self._tasks("RUNNING")]
        if self._awaited is None:
            self._awaited = {task["number"] for task in running}
        if any(self._batch.states[task] == OPEN for task in self._awaited):
            return False

        failed_workers = {task["worker_id"] for task in self._tasks("FAILED")}
        return all(task["worker_id"] in failed_workers for task in running) and not any(map(self._shows_progress, running))

    def _shows_progress(self, task: Json) -> bool:
        """Returns whether a task has reported that it is initialized. Reports arrive late, so False proves nothing."""
        return bool(self._connection.get(f"/jobs/{task['job_id']}/explain").get("progress"))

    def _tasks(self, status: str) -> list[Json]:
        return list(self._connection.pages(f"{self._batch._path}/tasks", status=status))
