"""Decides which statuses a commit needs.

A forge shows a commit's newest status, and keeps the earlier ones. Each status of the bridge describes the result of one branch, but
has the worst state of all branches. So the history records which branches were built, even after the cluster has removed their runs:

    pending   fix: running
    failure   fix: failed: test
    failure   main: succeeded
    failure   fix: failed: test      posted again, so that the visible status explains its state

Tags and pull requests take the place of branches in the statuses of their events.
"""

import hashlib
import re
from collections.abc import Collection
from dataclasses import dataclass

# The state of each outcome, from best to worst.
STATES = {
    "succeeded": "success",
    "running": "pending",
    "waiting": "pending",
    "queued": "pending",
    "removed": "error",
    "cancelled": "error",
    "rejected": "error",
    "failed": "failure",
}
# GitHub rejects longer descriptions, and characters beyond the Basic Multilingual Plane.
MAX_DESCRIPTION_LENGTH = 140
UNSUPPORTED_CHARACTER = re.compile("[^\x20-\uffff]")
MAX_BRANCH_LENGTH = 60
WITHDRAWN_PREFIX = "replaced by commit "
SKIPPED_REASON = "replaced by a later push"


@dataclass(frozen=True)
class Status:
    state: str
    description: str
    target_url: str


@dataclass(frozen=True)
class Result:
    """The result of a commit on one branch. `outcome` is a key of STATES."""

    outcome: str
    detail: str
    url: str

    @property
    def is_pending(self) -> bool:
        return STATES[self.outcome] == "pending"

    @property
    def is_unbuilt(self) -> bool:
        """Whether the commit is queued, or was skipped while it was."""
        return self.outcome == "queued" or (self.outcome, self.detail) == ("cancelled", SKIPPED_REASON)


def short_name(branch: str) -> str:
    """A branch's name in descriptions. If it must be altered, a hash keeps it unique."""
    name = UNSUPPORTED_CHARACTER.sub("?", branch)[:MAX_BRANCH_LENGTH]
    return name if name == branch else f"{name}~{hashlib.sha256(branch.encode()).hexdigest()[:8]}"


def recorded_results(history: list[Status]) -> dict[str, Result]:
    """The newest result of each branch, by short name. The history begins with the oldest status."""
    results = {}
    for status in history:
        # Git allows no colon in a branch's name.
        name, _, rest = status.description.partition(": ")
        outcome, _, detail = rest.partition(": ")
        if outcome in STATES:
            results[name] = Result(outcome, detail, status.target_url)
    return results


def missing_statuses(history: list[Status], current: dict[str, Result], branches: Collection[str] = ()) -> list[Status]:
    """The statuses to post, in order. `current` has the results that the cluster knows, by branch. `branches` still exist."""
    recorded = recorded_results(history)
    results = {name: without_run(result) for name, result in recorded.items()}
    for branch, result in current.items():
        name = short_name(branch)
        results[name] = recorded[name] if repeats_wait(history, name, result) else result
    if not results:
        return []

    existing = {short_name(branch) for branch in branches}
    *others, worst = sorted(results, key=lambda name: (severity(results[name], name in existing), name))
    state = STATES[results[worst].outcome]

    def status(name: str, result: Result) -> Status:
        return Status(state, describe(name, result), result.url)

    changed = [name for name in others if name not in recorded or status(name, recorded[name]) != status(name, results[name])]
    if not changed and history[-1:] == [status(worst, results[worst])]:
        return []
    return [status(name, results[name]) for name in [*changed, worst]]


def severity(result: Result, branch_exists: bool) -> tuple[bool, bool, int]:
    """A replaced run is no verdict on its commit, so any other branch's result outranks it. Next lowest are deleted branches."""
    is_replaced = result.outcome == "cancelled" and result.detail.startswith("replaced by ")
    return not is_replaced, branch_exists, list(STATES).index(result.outcome)


def repeats_wait(history: list[Status], name: str, result: Result) -> bool:
    """Whether a run still waits, for a reason that was posted before. Reasons can alternate, and GitHub limits a commit's statuses."""
    of_run = [status for status in history if status.target_url == result.url]
    recorded = recorded_results(of_run).get(name)
    still_waits = recorded is not None and recorded.outcome == result.outcome == "waiting"
    return still_waits and any(status.description == describe(name, result) for status in of_run)


def without_run(recorded: Result) -> Result:
    """The result of a branch that has no run, and will get none. It must not stay pending."""
    if recorded.outcome == "queued":
        return Result("cancelled", SKIPPED_REASON, recorded.url)
    if recorded.is_pending:
        return Result("removed", "the run's result is unknown", recorded.url)
    return recorded


def describe(name: str, result: Result) -> str:
    detail = UNSUPPORTED_CHARACTER.sub("?", " ".join(result.detail.split()))
    description = ": ".join(part for part in (name, result.outcome, detail) if part)
    return description[:MAX_DESCRIPTION_LENGTH].rstrip()
