"""`Job` and `Pipeline`: the handles with which users wait for a run, read its output, download its files and cancel it."""

import base64
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import ClassVar, Literal, TypeVar, get_args
from urllib.parse import quote, urlencode

from .._errors import Conflict, HodeiError, InvalidRequest, JobFailed, NotFound
from . import _downloads, _logs, _options
from ._bundles import Bundle
from ._connection import Connection, Json, Retry
from ._deadline import Deadline
from ._options import Sendable
from ._submission import (
    CANCEL_TIMEOUT,
    log_warnings,
    read_pipeline_file,
    submit,
    try_to_cancel,
)
from ._target import StrPath

Self = TypeVar("Self", bound="_Work")
# The choices for the checkpoint from which a retry starts.
Resume = Literal["newest", "previous", "unconfirmed", "none"]
# `True` selects the newest checkpoint, and "unconfirmed" the one that a crash has left.
Checkpoint = Literal[True, False, "unconfirmed"]
# The results with which a user can mark a job.
Mark = Literal["succeeded", "failed"]

ENDED = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT")
MARK_ROUTES = {"succeeded": "complete", "failed": "fail"}
# Nodes below this feature level may ignore the newer options of a retry.
RETRY_OPTIONS_LEVEL = 7
# The longest long poll that the API allows, in seconds.
MAX_WAIT = 5.0
# One long poll may request files for at most this many ranges of tasks. The API sets this limit.
MAX_RANGES = 10_000
MIN_POLL_INTERVAL = 0.05
MAX_POLL_INTERVAL = 1.0
MAX_EXPLANATION_INTERVAL = 600.0
# The reasons for which a job may wait until a user acts. Each maps to the text of its warning.
BLOCKERS = {
    "no_worker": "there is no worker",
    "none_suits": "no worker meets its constraints",
    "too_small": "the workers that meet its constraints are too small",
    "draining": "the suitable workers are being drained",
    "none_takes_jobs": "the suitable workers are not accepting jobs",
    "secret_source": "the source of one of its secrets is down",
    "space": "no disk space for more of its owner's results",
    "lacking": "the suitable workers are short of a resource, or fail their health check",
    "ends_soon": "the suitable workers shut down before its timeout would expire",
    "barred": "the suitable workers are restricted to other jobs",
    "too_few_workers": "it needs more machines than there are workers that could run it",
    "not_made": "no worker can be provisioned now",
    "held": "it is held until a user starts it",
}


class _Work(ABC):
    """The base class of `Job` and `Pipeline`."""

    _noun: ClassVar[str]

    def __init__(self, connection: Connection, info: Json, *, cancel_on_interrupt: bool = False) -> None:
        self._connection = connection
        self._info = info
        self._cancel_on_interrupt = cancel_on_interrupt
        self.id: str = info["id"]
        self.name: str | None = info["name"]
        self._path = f"/{self._noun}s/{quote(self.id)}"

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}{f' {self.name!r}' if self.name else ''}>"

    def __str__(self) -> str:
        return f"{self._noun} {self.id.partition('_')[2]}{f' ({self.name})' if self.name else ''}"

    @property
    def info(self) -> Json:
        """The current description of the job or pipeline, as the HTTP API returns it."""
        if not self._has_ended:
            self._info = self._connection.get(self._path)
        return self._info

    @property
    def status(self) -> str:
        """The status as the HTTP API names it. The final statuses are `COMPLETED`, `FAILED`, `CANCELLED` and `TIMEOUT`."""
        return str(self.info["status"])

    def wait(self: Self, timeout: float | None = None) -> Self:
        """Waits until the job or pipeline ends, successfully or not.

        Raises `TimeoutError` after `timeout` seconds. The job or pipeline keeps running in that case.
        """
        deadline = Deadline(timeout, self)
        with self._interruptible():
            while not self._has_ended:
                self._advance(deadline)
        return self

    def check(self: Self) -> Self:
        """Waits until the job or pipeline ends, and raises `JobFailed` unless it succeeded."""
        if self.wait().status != "COMPLETED":
            raise self._failure()
        return self

    def cancel(self) -> None:
        """Requests cancellation. Does nothing if the job or pipeline has already ended."""
        with suppress(Conflict):
            Retry(self._connection, writes=True).json("POST", f"{self._path}/cancel")

    def _check_retry_option(self, name: str) -> None:
        if self._connection.get("/cluster")["feature_level"] < RETRY_OPTIONS_LEVEL:
            raise InvalidRequest(f"{name}: needs a finalized upgrade to release 0.7.0", code="invalid_argument", field=name)

    def files(self, pattern: str | None = None) -> list[str]:
        """Waits until the job or pipeline ends, and lists its output files."""
        return self._list_files(self._select_files(pattern))

    def download(self, to: StrPath = ".", pattern: str | None = None) -> list[Path]:
        """Waits until the job or pipeline ends, and downloads its outputs into `to`.

        Returns the paths of the downloaded files. Raises `NotFound` if any outputs are missing.
        """
        return self._download_files(self._select_files(pattern), to)

    def _select_files(self, pattern: str | None, *, attempt: int | None = None, checkpoint: Checkpoint = False) -> Json:
        """Returns the query parameters that select files. Without `attempt` or `checkpoint`, first waits for the job or pipeline to end."""
        query = {"pattern": pattern, "attempt": _options.positive("attempt", attempt)}
        query.update({"unconfirmed": True} if checkpoint == "unconfirmed" else {"checkpoint": checkpoint})
        if attempt is None and not checkpoint:
            self.wait()
        return {name: value for name, value in query.items() if value}

    def _list_files(self, query: Json) -> list[str]:
        files = self._connection.pages(f"{self._path}/files", **query)
        return [file["path"] for file in files if file["kind"] != "directory"]

    def _download_files(self, query: Json, to: StrPath) -> list[Path]:
        return _downloads.download(self._connection, f"{self._path}/files", query, Path(to).expanduser())

    @property
    def _has_ended(self) -> bool:
        return self._info["status"] in ENDED

    @contextmanager
    def _interruptible(self) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            if self._cancel_on_interrupt:
                self._abandon()
            raise

    def _abandon(self) -> None:
        if not self._has_ended:
            try_to_cancel(self._connection, self._noun, self.id)

    @abstractmethod
    def _advance(self, deadline: "Deadline") -> None:
        """Waits briefly for a change of status, and updates `_info`."""

    @abstractmethod
    def _failure(self) -> JobFailed: ...


class Job(_Work):
    """A job or an array."""

    _noun = "job"

    def __init__(self, connection: Connection, info: Json, *, cancel_on_interrupt: bool = False) -> None:
        super().__init__(connection, info, cancel_on_interrupt=cancel_on_interrupt)
        self._known_since = time.monotonic()
        self._next_explanation = self._known_since + MAX_WAIT
        # The path of the output file that long polls request (see `_request_inlined`).
        self._expected_path = ""
        # The tasks whose file has not arrived yet.
        self._expected: set[int] = set()
        # The content of the files that have arrived, by task.
        self._arrived: dict[int, bytes] = {}

    @property
    def exit_code(self) -> int | None:
        """The exit code of the job's process. None while the job runs, or if no process exited."""
        code: int | None = (self.info["reason"] or {}).get("exit_code")
        return code

    @property
    def checkpoints(self) -> list[Json]:
        """The checkpoints that the cluster keeps, the newest first. Each has `attempt`, `saved_at`, `files` and `bytes`."""
        return list(self.info.get("checkpoints") or [])

    def history(self) -> list[Json]:
        """The resource usage of the job's attempts over time, oldest first. An attempt that ended within 30 seconds has none.

        Each has `attempt`, `started_at` and `step_ms`, and the series `cores`, `memory_mb`, `gpu_percent` and `gpu_memory_mb`.
        """
        return list(self._connection.get(f"{self._path}/history")["items"])

    def files(self, pattern: str | None = None, *, attempt: int | None = None, checkpoint: Checkpoint = False) -> list[str]:
        """Waits until the job ends, and lists its output files.

        If `attempt` or `checkpoint` is given, lists the files of that attempt or checkpoint instead, and does not wait.
        """
        return self._list_files(self._select_files(pattern, attempt=attempt, checkpoint=checkpoint))

    def download(
        self, to: StrPath = ".", pattern: str | None = None, *, attempt: int | None = None, checkpoint: Checkpoint = False
    ) -> list[Path]:
        """Downloads the files that `files` lists into `to`, and returns their paths. Raises `NotFound` if any are missing."""
        query = self._select_files(pattern, attempt=attempt, checkpoint=checkpoint)
        if checkpoint and pattern is None:
            self._check_checkpoint_target(query, Path(to).expanduser())
        return self._download_files(query, to)

    def _check_checkpoint_target(self, query: Json, to: Path) -> None:
        """Raises an error if the download would mix a checkpoint with other files."""
        listed = self._list_files(query)
        spec = self.info["spec"]
        names = [spec["checkpoint"]] if isinstance(spec["checkpoint"], str) else spec["checkpoint"]

        # Each task of an array has a folder.
        folders = {path.partition("/")[0] for path in listed} if spec.get("array") else {""}
        _downloads.check_checkpoint(listed, [Path(folder, name) for folder in folders for name in names], to)

    def retry(self: Self, *, timeout: float | timedelta | str | None = None, resume: Resume = "newest") -> Self:
        """Reruns the job as a new job. For an array, only the unsuccessful tasks run again.

        `timeout` is the new job's timeout. `resume` chooses the checkpoint from which the new job starts.
        """
        changes = _resume_option(resume)
        if timeout is not None:
            self._check_retry_option("timeout")
            changes["timeout"] = _options.duration(timeout)
        info = submit(self._connection, f"{self._path}/retry", changes, [], keep_running=not self._cancel_on_interrupt)
        return type(self)(self._connection, log_warnings(info), cancel_on_interrupt=self._cancel_on_interrupt)

    @property
    def time_left(self) -> timedelta | None:
        """The time until the job's timeout. None unless the job is running and has a timeout."""
        left_ms = (self._connection.get(self._path, summary=True).get("summary") or {}).get("time_left_ms")
        return None if left_ms is None else timedelta(milliseconds=left_ms)

    def update(
        self: Self,
        *,
        timeout: float | timedelta | str | None = None,
        priority: int | None = None,
        cpu: float | None = None,
        memory: str | None = None,
        gpu: float | None = None,
        max_parallel: int | None = None,
        progress: str | None = None,
        task: int | None = None,
    ) -> Self:
        """Changes the job atomically, like the command `job update`.

        Only the given settings change. `timeout="none"` removes the timeout. `task` selects one running task of an array.
        """
        settings = {
            "priority": priority,
            "cpu_cores": cpu,
            "memory_mb": memory,
            "gpu": gpu,
            "max_parallel": max_parallel,
            "progress": progress,
        }
        changes: Json = {name: value for name, value in settings.items() if value is not None}
        if timeout is not None:
            changes["timeout"] = None if timeout == "none" else _options.duration(timeout)

        path = self._path if task is None else self._path + quote(f"[{task}]")
        self._connection.update("PATCH", path, changes)
        return self

    def mark(self: Self, result: Mark, *, reason: str = "") -> Self:
        """Ends a held or waiting job without running it, like the command `job mark`.

        Raises `Conflict` if the job is running, has ended, or is waiting for other jobs.
        """
        if result not in get_args(Mark):
            raise InvalidRequest(f'result: expected "succeeded" or "failed", not {result!r}', code="invalid_argument", field="result")

        self._info = self._connection.update("POST", f"{self._path}/{MARK_ROUTES[result]}", {"reason": reason})
        return self

    def logs(self, follow: bool = False) -> Iterator[str]:
        """Yields the lines that all attempts of the job wrote to stdout and stderr.

        The output of an array is yielded task by task. If `follow` is set, this continues until the job ends.
        """
        with self._interruptible():
            if self._info["array"]:
                tasks = (self.wait() if follow else self)._connection.pages(f"{self._path}/tasks")
                jobs: Iterable[str] = (task["job_id"] for task in tasks if task["job_id"])
            else:
                jobs = [self.id]

            for job in jobs:
                retry = Retry(self._connection, self._connection.outage if follow else None)
                events = _logs.events(retry, job, follow, on_idle=self._explain_if_stuck)
                yield from _logs.lines(_logs.warn_of_restarts(events, str(self)) if follow else events)

    def service_logs(self, name: str, *, attempt: int = 0) -> list[str]:
        """Returns the last lines that one of the job's services has printed, by default in the newest attempt."""
        path = f"{self._path}/services/{quote(name, safe='')}/logs"
        return list(self._connection.get(path, attempt=attempt)["lines"])

    def _advance(self, deadline: "Deadline") -> None:
        wait_for_any(self._connection, [self], deadline)

    def _request_inlined(self, path: str, tasks: Iterable[int]) -> None:
        """Makes long polls request the output file `path` of these tasks. The node inlines the file if it is small."""
        self._expected_path = path
        self._expected.update(tasks)

    def _take_inlined(self, task: int) -> bytes | None:
        """Removes and returns the file that a long poll has delivered for a task. Returns None if the file must be downloaded."""
        self._expected.discard(task)
        return self._arrived.pop(task, None)

    def _expected_file(self, most_ranges: int) -> Json:
        """Returns the part of a long poll's request that asks for the expected files."""
        ranges: list[list[int]] = []
        for task in sorted(self._expected):
            if ranges and ranges[-1][1] == task - 1:
                ranges[-1][1] = task
            else:
                ranges.append([task, task])
        return {"file": {"path": self._expected_path, "tasks": ranges[:most_ranges]}} if ranges else {}

    def _receive(self, files: list[Json]) -> None:
        for file in files:
            if file["task"] in self._expected:
                self._arrived[file["task"]] = base64.b64decode(file["content"])
                self._expected.discard(file["task"])

    def _awaited(self) -> Json:
        return {"job": self.id}

    def _update(self, advance: Json) -> None:
        if not advance["job"]:
            raise NotFound(f"{self} does not exist any more")
        self._info = advance["job"]

    def _explain_if_stuck(self) -> None:
        """Warns if the job cannot start unless a user acts. The interval between checks grows with the time waited."""
        now = time.monotonic()
        if now < self._next_explanation or self._has_ended:
            return

        self._next_explanation = now + min(now - self._known_since, MAX_EXPLANATION_INTERVAL)
        with suppress(HodeiError):
            why = Retry(self._connection, 0).json("GET", f"{self._path}/explain")
            if blocker := self._blocker_warning(why):
                advice = f"see `hodei-node job explain {self.id.partition('_')[2]}`"
                self._connection.warn(why["blocker"], f"{self} waits: {blocker}; {advice}")

    def _blocker_warning(self, why: Json) -> str | None:
        """Returns the warning for a response of `/explain`, or None if the job only has to wait its turn."""
        limit = (why.get("limit") or {}).get("reason") or ""
        blocker = limit if "unless the limit is raised" in limit else BLOCKERS.get(why["blocker"])
        return str(why["note"] or blocker) if blocker else None

    def _failure(self) -> JobFailed:
        private = "; the details are private to its owner" if self._info.get("redacted") else ""
        return JobFailed(f"{self} did not succeed: {reason_text(self._info['reason'])}{private}", exit_code=self.exit_code)


class Pipeline(_Work):
    """A run of a pipeline file."""

    _noun = "pipeline"
    _poll_interval = MIN_POLL_INTERVAL

    def __init__(
        self, connection: Connection, info: Json, pack: Callable[[list[Sendable]], list[Bundle]], *, cancel_on_interrupt: bool = False
    ) -> None:
        super().__init__(connection, info, cancel_on_interrupt=cancel_on_interrupt)
        self._pack = pack

    def jobs(self) -> dict[str, Job]:
        """Returns the pipeline's jobs by name."""
        listed = self._connection.pages(f"{self._path}/jobs")
        return {job["name"] or job["id"]: Job(self._connection, self._connection.get(f"/jobs/{job['id']}")) for job in listed}

    def retry(
        self,
        *,
        all: bool = False,
        force: bool = False,
        resume: Resume = "newest",
        from_jobs: str | Sequence[str] | None = None,
        file: StrPath | None = None,
        send: Sendable | Sequence[Sendable] | None = None,
    ) -> "Pipeline":
        """Reruns the unsuccessful jobs as a new pipeline. If `all` is set, reruns all jobs.

        The options are those of the command `pipeline retry`.
        """
        for name, value in (("from_jobs", from_jobs), ("file", file), ("send", send)):
            if value:
                self._check_retry_option(name)

        path = self._retry_path(all=all, force=force, resume=resume)
        bundles = self._pack(_options.as_list(send))
        info = submit(self._connection, path, _retry_body(from_jobs, file), bundles, keep_running=not self._cancel_on_interrupt)
        return Pipeline(self._connection, log_warnings(info), self._pack, cancel_on_interrupt=self._cancel_on_interrupt)

    def plan_retry(
        self, *, all: bool = False, force: bool = False, from_jobs: str | Sequence[str] | None = None, file: StrPath | None = None
    ) -> Json:
        """Returns what `retry` would do, without starting anything: `jobs`, `kept_jobs`, `kept_tasks` and `warnings`."""
        self._check_retry_option("plan_retry")
        path = self._retry_path(all=all, force=force, resume="newest")
        return Retry(self._connection).json("POST", path, json=_retry_body(from_jobs, file) | {"dry_run": True})

    def _retry_path(self, *, all: bool, force: bool, resume: Resume) -> str:
        flags = {name: "true" for name, is_set in (("all", all), ("force", force)) if is_set}
        query = urlencode(flags | _resume_option(resume))
        return f"{self._path}/retry" + (query and f"?{query}")

    def _advance(self, deadline: "Deadline") -> None:
        time.sleep(deadline.limit(self._poll_interval))
        self._poll_interval = min(self._poll_interval * 1.5, MAX_POLL_INTERVAL)
        self._info = deadline.request(self._connection, "GET", self._path)
        if not self._has_ended:
            deadline.check()

    def _failure(self) -> JobFailed:
        jobs = reversed(list(self._connection.pages(f"{self._path}/jobs")))
        failed = next((job for job in jobs if job["status"] in ("FAILED", "TIMEOUT") and not job["allowed_failure"]), None)
        if not failed:
            return JobFailed(f"{self} did not succeed: {self.status.lower()}")
        message = f"{self} did not succeed: job {failed['name']}: {reason_text(failed['reason'])}"
        return JobFailed(message, exit_code=(failed["reason"] or {}).get("exit_code"))


def wait_for_any(connection: Connection, jobs: Sequence[Job], deadline: Deadline, at_most: float = MAX_WAIT) -> None:
    """Waits until one of the jobs changes, for up to `at_most` seconds. Updates the jobs that have changed."""
    min(jobs, key=lambda job: job._next_explanation)._explain_if_stuck()

    wait = deadline.limit(at_most)
    files = [job._expected_file(MAX_RANGES // len(jobs)) if connection.carries_files else {} for job in jobs]
    request = {"jobs": [job._awaited() | file for job, file in zip(jobs, files, strict=True)], "timeout_ms": math.ceil(wait * 1000)}
    try:
        response = deadline.request(connection, "POST", "/jobs/wait", request, wait)
    except InvalidRequest as error:
        if not (any(files) and str(error.field).endswith(".file")):
            raise
        # A node of release 0.4.0 has rejected the request for files, so poll without it.
        connection.carries_files = False
        return wait_for_any(connection, jobs, deadline, at_most)

    advances = {advance["id"]: advance for advance in response["items"]}
    if not advances:
        deadline.check()
    for job in jobs:
        if job.id in advances:
            job._receive(advances[job.id].get("files", []))
            job._update(advances[job.id])


def release(connection: Connection, job: Job) -> None:
    """Deletes a job with its logs and files once it has ended. Errors are ignored, because retention deletes the job later."""
    with suppress(HodeiError, TimeoutError):
        Job(connection, job._info).wait(MAX_WAIT)
        retry = Retry(connection, CANCEL_TIMEOUT, writes=True)
        while True:
            with retry:
                retry.send("POST", f"{job._path}/remove")
                return


def _resume_option(resume: Resume) -> Json:
    if resume not in get_args(Resume):
        raise ValueError("resume: expected 'newest', 'previous', 'unconfirmed' or 'none'")
    return {} if resume == "newest" else {"resume": resume}


def _retry_body(from_jobs: str | Sequence[str] | None, file: StrPath | None) -> Json:
    """Returns the request body for the retry of a pipeline."""
    body: Json = {}
    if from_jobs:
        body["from"] = _options.as_list(from_jobs)
    if file is not None:
        body["file"] = read_pipeline_file(file)
    return body


def reason_text(reason: Json | None) -> str:
    """Returns the node's explanation of why a job ended."""
    if not reason:
        return "unknown reason"
    if text := reason.get("text"):
        return str(text)

    # A node before release 0.8.0 sends no text.
    kinds = {"exited": f"exit code {reason.get('exit_code')}", "signaled": f"signal {reason.get('signal')}", "timeout": "timed out"}
    kinds["taken_back"] = "evicted"
    text = "not started in time" if reason.get("deadline") == "start" else kinds.get(reason["kind"], reason["kind"].replace("_", " "))
    return f"{text}: {reason['message']}" if reason.get("message") else str(text)
