"""An emulated Cloud Run on loopback, whose tasks run on this machine. Needs root.

usage: cloud.py DIRECTORY PORT

It parses each request with the SDK's own types, which reject unknown fields, and enforces the documented limits. An image is only a name:
it sets $IMAGE and the working directory, does not exist if it begins with `missing`, and cannot be imported if with `corrupt`. Besides
the API, it serves:

  POST /faults     replaces the faults, all optional:
                   {"queue": true, "page_size": 1, "errors": [{"method": "create_job", "code": 429, "status": "…", "message": "…"}]}
                   An error with "lose": true has no answer, but takes effect.
  POST /signal     {"signal": "TSTP"} signals all containers
  POST /end        {"message": "…", "signal": "TERM"} ends all containers, as the platform would
  GET /inventory   the Jobs, the containers that run, and how often each fault has happened
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from datetime import datetime, timezone
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from google.cloud import run_v2
from google.cloud.logging_v2.types import ListLogEntriesRequest
from google.protobuf.json_format import ParseError

Json = dict[str, Any]

PARENT = "projects/example/locations/europe-west1"
JOB = rf"/v2/{PARENT}/jobs/([^/]+)"
ROUTES = {
    "create_job": rf"POST /v2/{PARENT}/jobs",
    "list_jobs": rf"GET /v2/{PARENT}/jobs",
    "get_job": rf"GET {JOB}",
    "delete_job": rf"DELETE {JOB}",
    "cancel_execution": rf"POST {JOB}/executions/([^/]+):cancel",
    "list_tasks": rf"GET {JOB}/executions/([^/]+)/tasks",
    "list_entries": r"POST /v2/entries:list",
    "set_faults": r"POST /faults",
    "signal_all": r"POST /signal",
    "end_all": r"POST /end",
    "inventory": r"GET /inventory",
}
MEMORY_MIB = {"1": (512, 4096), "2": (512, 8192), "4": (2048, 16384), "8": (4096, 32768)}
KILL_DELAY, TICK_INTERVAL = 10, 0.1


class ApiError(Exception):
    def __init__(self, code: int, status: str, message: str) -> None:
        self.body = {"code": code, "status": status, "message": message}


def require(condition: object, message: str) -> None:
    if not condition:
        raise ApiError(400, "INVALID_ARGUMENT", message)


def to_json(message: Any) -> Json:
    return dict(json.loads(type(message).to_json(message)))


def operation(message: Any) -> Json:
    metadata = to_json(message) | {"@type": f"type.googleapis.com/google.cloud.run.v2.{type(message).__name__}"}
    return {"name": f"{PARENT}/operations/{uuid.uuid4()}", "metadata": metadata}


def validate(id: str, job: Any) -> None:
    require(re.fullmatch(r"[a-z]([a-z0-9-]*[a-z0-9])?", id) and len(id + job.start_execution_token) < 63, "job_id is invalid")
    require(not job.name, "job.name must be empty")
    for key, value in [*job.labels.items(), *job.template.labels.items()]:
        require(re.fullmatch(r"[a-z][a-z0-9_-]{0,62}=[a-z0-9_-]{0,63}", f"{key}={value}"), f"the label {key} is invalid")
    require(job.template.template.timeout.total_seconds() <= 168 * 3600, "the timeout is too long")
    for container in job.template.template.containers:
        require(not container.image.startswith("foreign."), "containers[0].image: the registry is not supported")
        require(all(len(variable.value.encode()) <= 32768 for variable in container.env), "a variable is too long")
        least, most = MEMORY_MIB.get(container.resources.limits.get("cpu", "1"), (1, 0))
        require(least <= int(container.resources.limits.get("memory", "512Mi").removesuffix("Mi")) <= most, "the size is invalid")


class Execution:
    """The one task of a Job's execution, with its retries."""

    def __init__(self, job: Any, log: Path) -> None:
        self.job, self.log, self.retries = job, log, job.template.template.max_retries
        self.process: subprocess.Popen[bytes] | None = None
        self.result = run_v2.TaskAttemptResult()
        self.cause, self.deadline = "", float("inf")
        job.latest_created_execution.name = f"{log.name}-{job.start_execution_token}"
        self.set_status("PENDING")

    def set_status(self, status: str) -> None:
        self.status = status
        self.job.latest_created_execution.completion_status = f"EXECUTION_{status}"

    def start(self) -> None:
        task = self.job.template.template
        container = task.containers[0]
        environment = {"PATH": "/usr/bin:/bin", "IMAGE": container.image} | {one.name: one.value for one in container.env}
        init = ["unshare", "--pid", "--mount-proc", "--kill-child", str(Path(__file__).resolve().with_name("container"))]
        with self.log.open("ab") as log:
            command = [*init, *container.command, *container.args]
            self.process = subprocess.Popen(command, env=environment, cwd="/usr", stdout=log, stderr=log, start_new_session=True)
        self.cause, self.deadline = "", time.monotonic() + task.timeout.total_seconds()
        self.job.terminal_condition = {"type_": "Ready", "state": "CONDITION_SUCCEEDED"}
        self.set_status("RUNNING")

    def signal(self, name: str) -> None:
        if self.process:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.Signals[f"SIG{name}"])

    def end(self, cause: str, signal_name: str = "TERM") -> None:
        if not self.cause:
            self.cause, self.deadline = cause, time.monotonic() + KILL_DELAY
            self.signal(signal_name)

    def tick(self, is_queued: bool) -> None:
        if self.status == "PENDING" and not is_queued and not self.cause:
            self.start()
        elif self.process and (code := self.process.poll()) is not None:
            self.process = None
            self.finish(code)
        elif self.process and time.monotonic() > self.deadline:
            if self.cause:
                self.signal("KILL")
            self.end("The configured timeout was reached.")

    def finish(self, code: int) -> None:
        if self.cause == "cancelled":
            self.set_status("CANCELLED")
        elif not self.cause and code == 0:
            self.set_status("SUCCEEDED")
        elif self.retries:
            self.retries -= 1
            self.start()
        else:
            status = {"code": 10, "message": self.cause or "The container exited with an error."}
            end = {"term_signal": code - 128} if code > 128 else {"exit_code": 0 if self.cause else code}
            self.result = run_v2.TaskAttemptResult(status=status, **end)
            self.set_status("FAILED")


class Cloud:
    """A method for each route. Callers hold the lock."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.lock = directory, threading.Lock()
        self.jobs: dict[str, Any] = {}
        self.executions: list[Execution] = []
        self.faults: Json = {}
        self.counts: Counter[str] = Counter()

    def job(self, id: str) -> Any:
        if id not in self.jobs:
            raise ApiError(404, "NOT_FOUND", f"There is no Job {id}.")
        return self.jobs[id]

    def execution(self, id: str, name: str) -> Execution:
        job = self.job(id)
        if name != job.latest_created_execution.name:
            raise ApiError(404, "NOT_FOUND", f"There is no execution {name}.")
        return next(one for one in self.executions if one.job is job)

    def create_job(self, query: Json, body: str) -> Json:
        id = run_v2.CreateJobRequest.from_json(json.dumps(query)).job_id
        job = run_v2.Job.from_json(body)
        task = job.template.template
        task.max_retries = task.max_retries if "max_retries" in task else 3
        task.timeout = task.timeout or {"seconds": 600}
        task.service_account = task.service_account or "1-compute@developer.gserviceaccount.com"
        validate(id, job)
        if id in self.jobs:
            raise ApiError(409, "ALREADY_EXISTS", f"The Job {id} exists.")
        job.name, job.create_time = f"{PARENT}/jobs/{id}", datetime.now(timezone.utc)
        job.terminal_condition = {"type_": "Ready", "state": "CONDITION_RECONCILING"}
        self.jobs[id] = job
        if task.containers[0].image.startswith("missing"):
            job.terminal_condition = {"state": "CONDITION_FAILED", "reason": "CONTAINER_MISSING", "message": "There is no such image."}
        elif task.containers[0].image.startswith("corrupt"):
            job.terminal_condition = {"state": "CONDITION_FAILED", "message": "Container import failed."}
        elif job.start_execution_token:
            self.executions.append(Execution(job, self.directory / id))
        return operation(job)

    def list_jobs(self, query: Json, body: str) -> Json:
        request = run_v2.ListJobsRequest.from_json(json.dumps(query))
        rest = sorted(id for id in self.jobs if id > request.page_token)
        page = rest[: self.faults.get("page_size", request.page_size or 50)]
        return to_json(run_v2.ListJobsResponse(jobs=[self.jobs[id] for id in page], next_page_token=page[-1] if page != rest else ""))

    def get_job(self, query: Json, body: str, id: str) -> Json:
        return to_json(self.job(id))

    def delete_job(self, query: Json, body: str, id: str) -> Json:
        job = self.job(id)
        del self.jobs[id]
        for execution in self.executions:
            if execution.job is job:
                execution.end("cancelled")
        return operation(job)

    def cancel_execution(self, query: Json, body: str, id: str, name: str) -> Json:
        run_v2.CancelExecutionRequest.from_json(body)
        execution = self.execution(id, name)
        if not execution.process:
            raise ApiError(400, "FAILED_PRECONDITION", f"The execution {name} is not running.")
        execution.end("cancelled")
        return operation(run_v2.Execution(name=f"{PARENT}/jobs/{id}/executions/{name}"))

    def list_tasks(self, query: Json, body: str, id: str, name: str) -> Json:
        return to_json(run_v2.ListTasksResponse(tasks=[run_v2.Task(last_attempt_result=self.execution(id, name).result)]))

    def list_entries(self, query: Json, body: str) -> Json:
        request = ListLogEntriesRequest.from_json(body)
        require(request.resource_names == ["projects/example"] and request.order_by == "timestamp desc", "the query is invalid")
        logs = [self.directory / id for id in re.findall(r'job_name="([\w-]+)"', request.filter)]
        lines = [line for log in logs if log.exists() for line in log.read_text().splitlines()]
        return {"entries": [{"textPayload": line} for line in lines[::-1][: request.page_size]]}

    def set_faults(self, query: Json, body: str) -> Json:
        self.faults = json.loads(body)
        return {}

    def signal_all(self, query: Json, body: str) -> Json:
        for execution in self.running():
            execution.signal(json.loads(body)["signal"])
        return {}

    def end_all(self, query: Json, body: str) -> Json:
        order = json.loads(body)
        for execution in self.running():
            self.counts["evict"] += 1
            execution.end(order["message"], order["signal"])
        return {}

    def inventory(self, query: Json, body: str) -> Json:
        jobs = {id: to_json(job) for id, job in self.jobs.items()}
        return {"jobs": jobs, "running": [execution.log.name for execution in self.running()], "counts": self.counts}

    def running(self) -> list[Execution]:
        return [execution for execution in self.executions if execution.process]

    def answer(self, verb: str, url: str, body: str) -> Json | None:
        """None if the answer is lost."""
        parts = urlsplit(url)
        query = {key: value for key, value in parse_qsl(parts.query) if not key.startswith("$")}
        for method, pattern in ROUTES.items():
            if match := re.fullmatch(pattern, f"{verb} {unquote(parts.path)}"):
                fault = next((fault for fault in self.faults.get("errors", []) if fault["method"] == method), None)
                if fault is None:
                    return dict(getattr(self, method)(query, body, *match.groups()))
                self.counts["lose" if fault.get("lose") else "throttle"] += 1
                if not fault.get("lose"):
                    raise ApiError(fault["code"], fault["status"], fault["message"])
                with contextlib.suppress(ApiError):
                    getattr(self, method)(query, body, *match.groups())
                return None
        raise ApiError(403, "PERMISSION_DENIED", f"{verb} {parts.path} is not allowed.")


class Handler(BaseHTTPRequestHandler):
    def respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        try:
            with cloud.lock:
                code, answer = 200, cloud.answer(self.command, self.path, body)
        except ParseError as error:
            code, answer = 400, {"error": ApiError(400, "INVALID_ARGUMENT", str(error)).body}
        except ApiError as error:
            code, answer = error.args[0], {"error": error.body}
        if answer is not None:
            self.send_response(code)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

    do_GET = do_POST = do_DELETE = respond


if __name__ == "__main__":
    cloud = Cloud(Path(sys.argv[1]))
    ThreadingHTTPServer.request_queue_size = 64
    server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print("ready", flush=True)
    while True:
        time.sleep(TICK_INTERVAL)
        with cloud.lock:
            for execution in cloud.executions:
                execution.tick(cloud.faults.get("queue", False))
