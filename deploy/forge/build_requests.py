"""Requests for a build. A request is a run of the template with the schedule's name (request.yaml).

Its only job is held, so retention cannot remove a request that waits. The bridge answers by marking that job.
"""

from dataclasses import dataclass

from cluster import Cluster
from errors import RejectedError
from events import BRANCH_PREFIX, REQUESTED_EVENTS, TAG_PREFIX, Build
from settings import Settings
from transport import Json

TEMPLATE_LABEL = "forge.request=true"


@dataclass(frozen=True)
class Request:
    id: str
    repo: str
    ref: str
    event: str

    def build(self, selected: dict[str, str]) -> Build:
        """`selected` has the commit of each branch and tag that the bridge builds."""
        if self.event not in REQUESTED_EVENTS:
            raise RejectedError(f"event: expected {' or '.join(REQUESTED_EVENTS)}")

        for ref in (BRANCH_PREFIX + self.ref, TAG_PREFIX + self.ref, self.ref):
            if ref in selected:
                return Build(self.event, ref, selected[ref], request=self.id)
        raise RejectedError(f"ref: expected a branch or tag that the bridge selects, not {self.ref}")


class BuildRequests:
    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self.cluster = cluster
        self.settings = settings
        self.waiting: list[Request] = []

    def load(self) -> None:
        """Reads the waiting requests, oldest first, and refuses those for other repositories."""
        repos = self.settings.repos
        for listed in self.cluster.pipelines(label=TEMPLATE_LABEL, status="ACTIVE"):
            pipeline = self.cluster.pipeline(listed["id"]) if self.is_permitted(listed) else None
            if pipeline is None or (pipeline["template"] or "").partition("@")[0] != self.settings.schedule:
                continue

            params = pipeline["params"]
            repo = params.get("repo") or (repos[0] if len(repos) == 1 else "")
            request = Request(pipeline["id"], repo, params.get("ref", ""), params.get("event", "manual"))
            if repo in repos:
                self.waiting.append(request)
            else:
                self.refuse(request, f"repo: expected one of {', '.join(repos)}")

    def is_permitted(self, pipeline: Json) -> bool:
        """Only members and administrators can submit a pipeline for a team."""
        return bool(pipeline["created_by"] == self.cluster.caller or (pipeline["team"] and pipeline["team"] == self.settings.team))

    def of(self, repo: str) -> list[Request]:
        return [request for request in self.waiting if request.repo == repo]

    def accept(self, request: Request, run_id: str) -> None:
        self.cluster.mark(request.id, "complete", f"started pipeline {run_id.removeprefix('pipe_')}")

    def refuse(self, request: Request, reason: str) -> None:
        self.cluster.mark(request.id, "fail", reason)
