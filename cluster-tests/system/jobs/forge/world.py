"""A cluster, a repository and a forge in memory, for tests of whole polls.

A commit's name says what it is: `empty…` has no pipeline file, `typo…` an invalid one, `secret…` one that needs a secret, and `skip…`
has "[skip ci]" and the parent that follows its dash.
"""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, create_autospec

from build_requests import BuildRequests, Request
from cluster import Cluster
from errors import Failures
from events import BRANCH_PREFIX, EVENTS
from forge import Forge, RateLimit
from poll import RepositoryPoll
from record import RecordStore
from remote import Remote, Snapshot
from runs import Run, parse_run
from settings import read_settings
from statuses import Status
from transport import Json

REPO = "team/app"
ENV = {
    "HODEI_SCHEDULE": "builds",
    "FORGE_SERVERS": "127.0.0.1:1, [::1]:1",
    "FORGE_KIND": "gitea",
    "FORGE_URL": "http://127.0.0.1:1/git/",
    "FORGE_REPOS": REPO,
    "FORGE_BRANCHES": "*,!wip/*,wip/ready",
    "FORGE_OVERLAP": "replace",
    "FORGE_TOKEN": "token\n",
    "FORGE_KEY": "key\n",
}
SETTINGS = read_settings(ENV)


class Killed(BaseException):
    """The poll's process has died. Every later request of that poll raises this too."""


class World:
    def __init__(self, **settings: Any) -> None:
        self.settings = replace(SETTINGS, **settings)
        self.refs: dict[str, str] = {}
        self.runs: list[Run] = []
        self.requests: list[Request] = []
        self.has_secret = False

        self.clock = 0
        self.template: Json | None = None
        self.statuses: dict[tuple[str, str], list[Status]] = {}
        # The commit of each submission that was no rejection.
        self.built: list[str] = []
        # Why a pipeline was cancelled or marked, by id.
        self.reasons: dict[str, str] = {}
        # How many changes the poll may make before it is killed.
        self.changes_left = float("inf")

        self.cluster = self.mock_cluster()
        self.forge = create_autospec(Forge, instance=True)
        self.forge.rate_limit = RateLimit()
        self.forge.history.side_effect = lambda *key: list(self.statuses.get(key, []))
        self.forge.post.side_effect = self.post
        self.remote = create_autospec(Remote, instance=True)
        self.remote.refs.side_effect = lambda: dict(self.refs)
        self.remote.inspect.side_effect = snapshot_of
        self.remote.tree.return_value = {}
        self.remote.clone.side_effect = lambda *arguments: Path(arguments[-1], ".git").mkdir()

    def mock_cluster(self) -> Mock:
        cluster: Mock = create_autospec(Cluster, instance=True)
        cluster.caller = "user/ci"
        cluster.template.side_effect = lambda _: self.template
        cluster.put_template.side_effect = self.put_template
        cluster.runs.side_effect = lambda _: list(self.runs)
        cluster.pipeline.return_value = {}
        cluster.unfinished_jobs.return_value = []
        cluster.jobs.side_effect = self.jobs
        cluster.declared_params.return_value = [{"name": "event", "one_of": list(EVENTS), "default": None}]
        cluster.rejection.side_effect = self.rejection
        cluster.is_valid.side_effect = lambda submission: not submission["file"].startswith("typo")
        cluster.submit.side_effect = self.submit
        cluster.cancel.side_effect = lambda run, reason: self.end_by_poll(run.id, "CANCELLED", reason)
        cluster.mark.side_effect = lambda run_id, verb, reason: self.end_by_poll(
            run_id, "FAILED" if verb == "fail" else "COMPLETED", reason
        )
        return cluster

    # --- what a test does ---------------------------------------------------------------------------------------------------------------

    def poll(self, failures: int = 0, **branches: str | None) -> dict[str, str]:
        """Pushes or deletes branches, and polls. Returns the visible status of each commit, without the pipeline's name."""
        refs = {**self.refs, **{BRANCH_PREFIX + name: commit for name, commit in branches.items()}}
        self.refs = {ref: commit for ref, commit in refs.items() if commit}
        self.forge.reset_mock()

        counter = Failures()
        requests = BuildRequests(self.cluster, self.settings)
        requests.waiting = [request for request in self.requests if request.id not in self.reasons]
        with counter.catching():
            store = RecordStore(self.cluster, self.settings, REPO)
            RepositoryPoll(self.settings, self.cluster, self.forge, self.remote, store, counter).run(requests)

        assert counter.count == failures
        return {commit: f"{history[-1].state} {history[-1].description}" for (_, commit), history in self.statuses.items()}

    def end(self, run_id: str, status: str, reason: str = "") -> None:
        self.reasons.setdefault(run_id, reason)
        self.clock += 1
        ended = {run.id: replace(run, status=status, is_live=False, updated_at=self.clock) for run in self.live() if run.id == run_id}
        self.runs = [ended.get(run.id, run) for run in self.runs]

    def finish_runs(self, status: str = "COMPLETED") -> None:
        for run in self.live():
            self.end(run.id, status)

    def retry(self, run: Run) -> Run:
        self.clock += 1
        times: Json = {"created_at": self.clock, "updated_at": self.clock}
        self.runs.append(replace(run, id=f"pipe_{self.clock:04}", status="ACTIVE", is_live=True, is_retry=True, **times))
        return self.runs[-1]

    def live(self) -> list[Run]:
        return [run for run in self.runs if run.is_live]

    # --- what a poll does ---------------------------------------------------------------------------------------------------------------

    def count_change(self) -> None:
        self.changes_left -= 1
        if self.changes_left < 0:
            raise Killed

    def post(self, event: str, commit: str, status: Status) -> None:
        self.count_change()
        self.statuses.setdefault((event, commit), []).append(status)

    def put_template(self, _name: str, file: str, is_new: bool) -> None:
        self.count_change()
        self.template = {"by": "user/ci", "file": file}

    def end_by_poll(self, run_id: str, status: str, reason: str) -> None:
        self.count_change()
        self.end(run_id, status, reason)

    def jobs(self, run_id: str) -> list[Json]:
        reason = {"kind": "cancelled", "message": self.reasons[run_id]}
        return [{"name": "test", "status": "FAILED", "allowed_failure": False, "reason": reason}]

    def rejection(self, submission: Json) -> str:
        if submission["file"].startswith("typo"):
            return "no"
        return "no secret" if submission["file"].startswith("secret") and not self.has_secret else ""

    def submit(self, submission: Json) -> Run:
        self.count_change()
        file = json.loads(submission["file"]) if submission["file"].startswith("{") else {}
        pipeline = {
            **dict.fromkeys(["created_at", "updated_at", "started_at"], "1970-01-01T00:00:00Z"),
            "id": "",
            "status": "ACTIVE",
            "jobs_ended": 0,
            "job_count": 1,
            "retry_of_pipeline_id": None,
            "changed": False,
            "replace": submission["replace"],
            "labels": submission["labels"] | file.get("labels", {}),
            "description": file.get("description"),
        }
        self.clock += 1
        run = replace(parse_run(pipeline), id=f"pipe_{self.clock:04}", created_at=self.clock, updated_at=self.clock)

        for earlier in self.live():
            if (earlier.build.event, earlier.build.ref) == (run.build.event, run.build.ref):
                self.end(earlier.id, "CANCELLED", "replaced by pipeline")
        self.runs.append(run)
        if not run.rejection:
            self.built.append(run.build.commit)
        return run


def snapshot_of(commit: str) -> Snapshot:
    file = None if commit.startswith("empty") else commit
    return Snapshot(parents=commit.split("-")[1:], skips_ci=commit.startswith("skip"), file=file)
