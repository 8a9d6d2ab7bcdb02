"""The bridge's pipelines. Labels tie each to its schedule, repository and commit, and its replacement group to its event and ref.

    builds:team/app:main                       the group of a push
    builds:team/app:tag:refs/tags/v1           the group of any other event

A pipeline file can add labels, but it cannot choose its group.
"""

from dataclasses import dataclass
from datetime import datetime, timezone

from events import BRANCH_PREFIX, PUSH, Build
from transport import Json

REJECTED_LABEL = "forge.rejected"
REQUEST_LABEL = "forge.requested-by"


@dataclass(frozen=True)
class Run:
    id: str
    build: Build
    status: str
    # Milliseconds on the cluster's clock, which never goes back.
    created_at: int
    updated_at: int
    is_live: bool = False
    # False if its submission was interrupted.
    has_started: bool = True
    is_retry: bool = False
    # A retry with other files, which says nothing about the commit.
    is_changed: bool = False
    # Why the commit was rejected, if the run only stands for that.
    rejection: str = ""


def group(schedule: str, repo: str, build: Build) -> str:
    subject = build.branch if build.event == PUSH else f"{build.event}:{build.ref}"
    return f"{schedule}:{repo}:{subject}"


def labels(schedule: str, repo: str, build: Build) -> dict[str, str]:
    event = "" if build.event == PUSH else build.event
    optional = {"branch": build.branch, "tag": build.tag, "pull": build.pull, "event": event, REQUEST_LABEL: build.request}
    return {"forge": schedule, "repo": repo, "commit": build.commit} | {key: value for key, value in optional.items() if value}


def parse_run(pipeline: Json) -> Run:
    # Git allows no colon in a ref.
    *event, name = pipeline["replace"].split(":")[2:]
    ref = name if event else BRANCH_PREFIX + name
    own_labels = pipeline["labels"]

    return Run(
        id=pipeline["id"],
        build=Build(event[0] if event else PUSH, ref, own_labels["commit"], request=own_labels.get(REQUEST_LABEL, "")),
        status=pipeline["status"],
        created_at=parse_time(pipeline["created_at"]),
        updated_at=parse_time(pipeline["updated_at"]),
        is_live=pipeline["status"] == "CREATED" or pipeline["jobs_ended"] < pipeline["job_count"],
        has_started=pipeline["started_at"] is not None,
        is_retry=pipeline["retry_of_pipeline_id"] is not None,
        is_changed=pipeline["changed"],
        rejection=(pipeline["description"] or "") if REJECTED_LABEL in own_labels else "",
    )


def trusted_runs(pipelines: list[Json], caller: str) -> list[Run]:
    """Selects the caller's pipelines and their retries, because any user can set the same labels. Both lists begin with the oldest."""
    runs: dict[str, Run] = {}
    for pipeline in pipelines:
        is_trusted = pipeline["created_by"] == caller or pipeline["retry_of_pipeline_id"] in runs
        is_of_bridge = "commit" in pipeline["labels"] and (pipeline["replace"] or "").count(":") >= 2
        if is_trusted and is_of_bridge:
            runs[pipeline["id"]] = parse_run(pipeline)
    return list(runs.values())


def parse_time(text: str) -> int:
    """Converts a time such as 2026-01-31T12:00:00.25Z to milliseconds. Python 3.10 reads only some lengths of the fraction."""
    seconds, _, fraction = text.removesuffix("Z").partition(".")
    return int(datetime.fromisoformat(seconds).replace(tzinfo=timezone.utc).timestamp()) * 1000 + int(fraction.ljust(3, "0")[:3])
