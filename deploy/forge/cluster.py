"""The requests to Hodei's HTTP API."""

import ssl
import time
from collections import deque
from collections.abc import Callable
from typing import IO, Literal
from urllib.parse import urlencode
from uuid import uuid4

from errors import PollError, RejectedError, UnavailableError
from runs import Run, parse_run, trusted_runs
from settings import Settings
from transport import Json, Response, Transport

CA_FILE = "ca.pem"
FEATURE_LEVEL = 8
FAILOVER_TIMEOUT_SECONDS = 30
RETRY_DELAY_SECONDS = 0.5
MAX_REASON_BYTES = 256
# These tell the rejection of a commit from a failure that a later poll may overcome.
REJECTING_STATUSES = (400, 403, 404, 409, 413)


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
        # The key's user, as user/ID. `check_rights` sets it.
        self.caller = ""

    def check_rights(self) -> None:
        """Fails if the key may not submit for the team. Otherwise that mistake would reject every commit."""
        response = self.send("/jobs/check", {"command": "true", "team": self.settings.team or None})
        body_of(response, "submit with this key and team")

        self.caller = response.headers["Hodei-Caller"]
        if response.headers["Hodei-Scope"] != "user" or not self.caller.startswith("user/"):
            raise PollError("key: expected an API key of scope user, whose owner is not an administrator")

    def check_feature_level(self) -> None:
        if body_of(self.send("/cluster"), "read the cluster's status")["feature_level"] < FEATURE_LEVEL:
            raise PollError(f"this bridge needs feature level {FEATURE_LEVEL}: upgrade all nodes, and run `cluster upgrade finalize`")

    def template(self, name: str) -> Json | None:
        return self.find(f"/templates/{name}", "read the bridge's record")

    def put_template(self, name: str, file: str, is_new: bool) -> None:
        """The team keeps the template from other users. It is fixed at the creation."""
        team = self.settings.team if is_new else ""
        body_of(self.send(f"/templates/{name}", {"file": file, "team": team or None}, method="PUT"), "write the bridge's record")

    def pipelines(self, **filters: str) -> list[Json]:
        """Oldest first."""
        return all_items(lambda query: body_of(self.send(f"/pipelines?{query}"), "list pipelines"), filters)[::-1]

    def runs(self, repo: str) -> list[Run]:
        """A repository's runs and their retries, oldest first."""
        return trusted_runs(self.pipelines(label=f"forge={self.settings.schedule},repo={repo}"), self.caller)

    def pipeline(self, pipeline_id: str) -> Json | None:
        return self.find(f"/pipelines/{pipeline_id}", "read a pipeline")

    def jobs(self, pipeline_id: str) -> list[Json]:
        return all_items(lambda query: self.find(f"/pipelines/{pipeline_id}/jobs?{query}", "list a pipeline's jobs"), {})

    def unfinished_jobs(self, pipeline_id: str) -> list[Json]:
        filters = {"pipeline": pipeline_id, "status": "PENDING,SCHEDULED,RUNNING", "summary": "true"}
        return all_items(lambda query: self.find(f"/jobs?{query}", "list a pipeline's jobs"), filters)

    def pool_verdicts(self, job_id: str) -> list[Json]:
        return list((self.find(f"/jobs/{job_id}/explain", "explain a job") or {}).get("pools", []))

    def declared_params(self, file: str) -> list[Json]:
        return list(accepted(self.send("/pipelines/params", {"file": file}), "read the file's parameters")["params"])

    def rejection(self, submission: Json) -> str:
        """Why the cluster would reject a submission now. Empty if it would accept it."""
        return rejection_of(self.send("/pipelines/run", {**submission, "dry_run": True}), "try the submission")

    def is_valid(self, submission: Json) -> bool:
        """Whether a submission is valid, apart from the cluster's state."""
        return not rejection_of(self.send("/pipelines/check", submission), "check the file")

    def upload(self, archive: IO[bytes]) -> str:
        return str(accepted(self.send("/bundles", archive), "upload the clone")["digest"])

    def submit(self, submission: Json) -> Run:
        response = self.send("/pipelines/run", submission, {"Idempotency-Key": str(uuid4())})
        return parse_run(accepted(response, "submit the pipeline"))

    def cancel(self, run: Run, reason: str) -> None:
        """A deployment that has started is first finished and tested."""
        response = self.send(f"/pipelines/{run.id}/cancel?as_replaced=true", {"reason": shorten(reason, MAX_REASON_BYTES)})
        if response.status != 404:
            body_of(response, "cancel a pipeline")

    def mark(self, pipeline_id: str, verb: Literal["complete", "fail"], reason: str) -> None:
        """Ends a pipeline's held job without running it. Does nothing if a user has ended or started the job."""
        for job in self.jobs(pipeline_id):
            response = self.send(f"/jobs/{job['id']}/{verb}", {"reason": shorten(reason, MAX_REASON_BYTES)})
            if response.status not in (404, 409):
                body_of(response, "mark a job")

    def find(self, path: str, action: str) -> Json | None:
        """None if the object does not exist. Retention can remove an ended pipeline at any moment."""
        response = self.send(path)
        return None if response.status == 404 else body_of(response, action)

    def send(
        self, path: str, body: Json | IO[bytes] | None = None, headers: dict[str, str] | None = None, method: str | None = None
    ) -> Response:
        """Tries all nodes in turn until one can answer. With its id, a repeated request undoes no later one."""
        headers = {"Hodei-Request-Id": str(uuid4()), **(headers or {})}
        deadline = time.monotonic() + FAILOVER_TIMEOUT_SECONDS
        while True:
            for _ in range(len(self.servers)):
                try:
                    response = self.transport.send(f"https://{self.servers[0]}/api/v1{path}", body, headers, method)
                    if response.status not in (502, 503, 504):
                        return response
                    problem = response.message
                except UnavailableError as error:
                    problem = str(error)
                self.servers.rotate(-1)

            if time.monotonic() > deadline:
                raise UnavailableError(f"the cluster is unavailable: {problem}")
            time.sleep(RETRY_DELAY_SECONDS)


def shorten(text: str, max_bytes: int) -> str:
    """One printable line of at most that many bytes."""
    line = "".join(char if char.isprintable() else "?" for char in " ".join(text.split()))
    return line.encode()[:max_bytes].decode(errors="ignore")


def all_items(read_page: Callable[[str], Json | None], filters: dict[str, str]) -> list[Json]:
    """The items of all pages of a list. `read_page` takes a query string, and returns None if the list no longer exists."""
    query = {**filters, "limit": "1000"}
    items: list[Json] = []
    while page := read_page(urlencode(query)):
        items += page["items"]
        if not page["next_cursor"]:
            return items
        query["cursor"] = page["next_cursor"]
    return []


def body_of(response: Response, action: str) -> Json:
    if not response.is_ok:
        raise PollError(f"cannot {action}: HTTP {response.status}: {response.message}")
    return dict(response.body)


def rejection_of(response: Response, action: str) -> str:
    if response.status in REJECTING_STATUSES:
        return response.message or f"HTTP {response.status}"

    body_of(response, action)
    return ""


def accepted(response: Response, action: str) -> Json:
    if reason := rejection_of(response, action):
        raise RejectedError(reason)
    return dict(response.body)
