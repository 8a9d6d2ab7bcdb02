"""The builds in Hodei's HTTP API. Labels tie each pipeline to its schedule, repository, branch and commit."""

import hashlib
import ssl
import time
from collections import deque
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import IO
from urllib.parse import urlencode

from errors import ConflictError, PollError, RejectedError, UnavailableError
from settings import Settings
from statuses import Result
from transport import Json, Response, Transport

CA_FILE = "ca.pem"
FAILOVER_TIMEOUT_SECONDS = 30
RETRY_DELAY_SECONDS = 0.5
SUBMISSION_TIMEOUT = timedelta(minutes=1)
# A shorter wait, such as for a new container, is not worth a status.
LONG_WAIT = timedelta(minutes=1)


@dataclass(frozen=True)
class Run:
    id: str
    branch: str
    commit: str
    status: str
    updated_at: datetime
    is_live: bool
    is_retry: bool
    # A retry with other files, which says nothing about the commit.
    is_changed: bool

    @property
    def is_abandoned(self) -> bool:
        """Whether its submission was interrupted, so that it will never start."""
        return self.status == "CREATED" and datetime.now(timezone.utc) - self.updated_at > SUBMISSION_TIMEOUT


class Cluster:
    def __init__(self, settings: Settings) -> None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            tls.load_verify_locations(CA_FILE)
        except OSError as error:
            raise PollError(f"cannot read {CA_FILE}: {error}; send the cluster's CA with --input-file") from error

        self.settings = settings
        self.servers = deque(settings.servers)
        self.transport = Transport(settings.key, tls, proxies={})

    def check_rights(self) -> None:
        """Fails if the key may not submit for the team. Otherwise that mistake would reject every commit for good."""
        response = self.send("/jobs/check", {"command": "true", "team": self.settings.team or None})
        body_of(response, "submit with this key and team")

        if response.headers["Hodei-Scope"] != "user" or not response.headers["Hodei-Caller"].startswith("user/"):
            raise PollError("key: expected an API key of scope user, whose owner is not an administrator")

    def last_successful_poll(self) -> datetime | None:
        schedule = body_of(self.send(f"/schedules/{self.settings.schedule}"), "read the schedule")
        return parse_time(schedule["last_success"]["at"]) if schedule["last_success"] else None

    def runs(self, repo: str) -> list[Run]:
        """A repository's runs and their retries, oldest first."""
        query = {"label": f"forge={self.settings.schedule},repo={repo}", "limit": "1000"}
        pipelines = []
        while True:
            response = self.send(f"/pipelines?{urlencode(query)}")
            page = body_of(response, "list pipelines")
            pipelines += page["items"]
            if not page["next_cursor"]:
                return trusted_runs(pipelines[::-1], response.headers["Hodei-Caller"])
            query["cursor"] = page["next_cursor"]

    def result(self, run: Run) -> Result:
        url = f"{self.settings.dashboard}/#/pipelines/{run.id}"
        if run.status == "COMPLETED":
            return Result("succeeded", "", url)
        if run.status not in ("FAILED", "CANCELLED"):
            reason = self.wait_reason(run)
            return Result("waiting" if reason else "running", reason, url)

        jobs = body_of(self.send(f"/pipelines/{run.id}/jobs?limit=1000"), "list a pipeline's jobs")["items"]
        if run.status == "CANCELLED":
            return Result("cancelled", cancel_reason(jobs), url)
        failed = (job["name"] for job in jobs if job["status"] in ("FAILED", "TIMEOUT") and not job["allowed_failure"])
        return Result("failed", ", ".join(sorted(failed)), url)

    def wait_reason(self, run: Run) -> str:
        """Why none of a run's jobs is running. Empty if one is, or may start soon."""
        query = {"pipeline": run.id, "status": "PENDING,SCHEDULED,RUNNING", "summary": "true", "limit": "1000"}
        jobs = body_of(self.send(f"/jobs?{urlencode(query)}"), "list a pipeline's jobs")["items"]
        if any(job["status"] != "PENDING" for job in jobs):
            return ""

        is_long = datetime.now(timezone.utc) - run.updated_at > LONG_WAIT
        blocked = [job for job in jobs if is_long or job["summary"]["fits_nothing"]]
        if not blocked:
            return ""

        job = min(blocked, key=lambda job: (bool(job["open_needs"]), job["name"]))
        explanation = body_of(self.send(f"/jobs/{job['id']}/explain"), "explain a job")
        return f"{job['name']}: {blocker_text(job['summary'], explanation['pools'])}"

    def declared_params(self, file: str, offered: dict[str, str]) -> dict[str, str]:
        """Validates a pipeline file, and returns those of the offered parameters that it declares."""
        response = self.send("/pipelines/check", {"file": file, "params": offered})
        details = (response.body or {}).get("details") or {}

        # A declared parameter stays even if its value is invalid, or else the build would use its default.
        name = details.get("field", "").removeprefix("params.")
        if name in offered and "a parameter of this file" in details["issue"]:
            return self.declared_params(file, {key: value for key, value in offered.items() if key != name})

        check_accepted(response, "check the file")
        return offered

    def upload(self, archive: IO[bytes]) -> str:
        response = self.send("/bundles", archive)
        check_accepted(response, "upload the clone")
        return str(response.body["digest"])

    def submit(self, repo: str, branch: str, commit: str, content: Json, previous_id: str) -> None:
        """Starts a run that replaces the branch's earlier ones. `content` has its file, parameters and bundles.

        `previous_id` is the branch's newest run, if any. Concurrent polls agree on it, and therefore start only one run.
        """
        group = f"{self.settings.schedule}:{repo}:{branch}"
        labels = {"forge": self.settings.schedule, "repo": repo, "branch": branch, "commit": commit}
        request = {**content, "labels": labels, "replace": group, "team": self.settings.team or None}
        idempotency_key = hashlib.sha256(f"{group}:{commit}:{previous_id}".encode()).hexdigest()

        response = self.send("/pipelines/run", request, idempotency_key)
        check_accepted(response, "submit the pipeline")
        for warning in response.body.get("warnings", []):
            print(f"{repo} {commit[:10]} warning: {warning}")

    def cancel(self, run: Run, reason: str) -> None:
        """A deployment that has started is first finished and tested."""
        body_of(self.send(f"/pipelines/{run.id}/cancel?as_replaced=true", {"reason": reason}), "cancel a pipeline")

    def send(self, path: str, body: Json | IO[bytes] | None = None, idempotency_key: str = "") -> Response:
        """Tries all nodes in turn until one can answer. Every request of the bridge is safe to repeat."""
        deadline = time.monotonic() + FAILOVER_TIMEOUT_SECONDS
        while True:
            for _ in range(len(self.servers)):
                try:
                    response = self.transport.send(f"https://{self.servers[0]}/api/v1{path}", body, idempotency_key)
                    if response.status not in (502, 503, 504):
                        return response
                    problem = response.message
                except UnavailableError as error:
                    problem = str(error)
                self.servers.rotate(-1)

            if time.monotonic() > deadline:
                raise UnavailableError(f"the cluster is unavailable: {problem}")
            time.sleep(RETRY_DELAY_SECONDS)


def trusted_runs(pipelines: list[Json], caller: str) -> list[Run]:
    """Selects the caller's pipelines and their retries, because any user can set the same labels. Both lists begin with the oldest."""
    runs: dict[str, Run] = {}
    for pipeline in pipelines:
        labels = pipeline["labels"]
        original = pipeline["retry_of_pipeline_id"]
        is_trusted = pipeline["created_by"] == caller or original in runs
        is_incomplete_retry = original is not None and pipeline["status"] == "CREATED"
        if not is_trusted or is_incomplete_retry or not {"branch", "commit"} <= labels.keys():
            continue

        runs[pipeline["id"]] = Run(
            id=pipeline["id"],
            branch=labels["branch"],
            commit=labels["commit"],
            status=pipeline["status"],
            updated_at=parse_time(pipeline["updated_at"]),
            is_live=pipeline["jobs_ended"] < pipeline["job_count"],
            is_retry=original is not None,
            is_changed=pipeline.get("changed", False),
        )
    return list(runs.values())


def blocker_text(summary: Json, pools: list[Json]) -> str:
    """Why a job waits. If it fits nothing, the verdicts on the pools can be more precise than its summary."""
    if summary["fits_nothing"] and pools:
        missing = [pool["pool"] for pool in pools if pool["verdict"] == "missing"]
        if missing:
            return f"there is no pool {missing[0]}"
        if all(pool["verdict"] == "other_images" for pool in pools):
            return "it fits no worker, and names no image that a pool serves"
    return str(summary["reason"])


def cancel_reason(jobs: list[Json]) -> str:
    reasons = (job["reason"] for job in jobs if job["reason"] and job["reason"]["kind"] == "cancelled")
    return next((reason["message"] for reason in reasons if reason.get("message")), "")


def parse_time(text: str) -> datetime:
    """Parses a time in UTC, without its fraction of a second."""
    return datetime.fromisoformat(text[: len("2026-01-31T12:00:00")]).replace(tzinfo=timezone.utc)


def body_of(response: Response, action: str) -> Json:
    if not response.is_ok:
        raise PollError(f"cannot {action}: HTTP {response.status}: {response.message}")
    return dict(response.body)


def check_accepted(response: Response, action: str) -> None:
    """Tells the rejection of a commit from a failure that a later poll may overcome."""
    if response.status == 409:
        raise ConflictError(response.message)
    if response.status in (400, 403, 404, 413):
        raise RejectedError(response.message)
    body_of(response, action)
