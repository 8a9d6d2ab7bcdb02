"""The forge bridge: builds the head of each branch, and reports the results as commit statuses. Needs Python 3.10 and Git 2.31.

A schedule runs this program through forge.yaml. It stores nothing. For each repository, a poll compares three sources:

    heads (remote.py)       a head is submitted unless its branch's newest run is of that commit
    runs (cluster.py)       give each commit its results
    statuses (forge.py)     are posted if they differ from the results (statuses.py)

So a poll may be interrupted or repeated at any point, and the next one catches up.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta, timezone
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile

from cluster import Cluster, Run
from errors import ConflictError, PollError, RejectedError, UnavailableError, UnknownCommitError
from forge import Forge
from remote import Remote, pack, read_text
from settings import Settings, read_settings
from statuses import NOTE_PREFIX, Result, Status, describe, missing_statuses, noted_commits, recorded_results, short_name

PIPELINE_FILE = ".hodei.yaml"
# As JSON, the file must fit into a request of 1 MiB.
MAX_FILE_BYTES = 256 << 10
# Runs that ended this long before the last successful poll are checked again, because clocks differ and polls may overlap.
RECHECK_MARGIN = timedelta(minutes=5)
WITHDRAWN_PREFIX = "replaced by commit "


class RepositoryPoll:
    """One poll of one repository."""

    def __init__(self, settings: Settings, cluster: Cluster, repo: str) -> None:
        self.settings = settings
        self.cluster = cluster
        self.repo = repo
        self.forge = Forge(settings, repo)
        self.remote = Remote(settings, repo)
        self.has_failed = False
        self.histories: dict[str, list[Status]] = {}
        # The results of rejected and queued heads, by commit and branch.
        self.unsubmitted: dict[str, dict[str, Result]] = {}

    def run(self, reported_until: datetime) -> None:
        """Earlier polls have reported all runs that ended before `reported_until`."""
        # Read the runs first, so that none of them is newer than the heads.
        runs = self.cluster.runs(self.repo)
        heads = {branch: commit for branch, commit in self.remote.heads().items() if self.settings.selects(branch)}
        for branch, commit in heads.items():
            with self.continuing_after_error(commit):
                if self.needs_run(branch, commit, runs):
                    self.build_or_queue(branch, commit, runs)
            if self.settings.overlap == "replace":
                self.cancel_withdrawn(branch, commit, runs)
        self.cancel_abandoned(runs, heads)

        # The submissions have started some runs, and replaced others.
        runs = self.cluster.runs(self.repo)
        recent_commits = [run.commit for run in runs if run.is_live or run.updated_at >= reported_until]
        commits = dict.fromkeys([*heads.values(), *reversed(recent_commits)])
        self.report_all(list(commits), runs, heads)

        once_queued = {noted for commit in recent_commits for noted in noted_commits(self.histories.get(commit, []))}
        self.report_all(sorted(once_queued - commits.keys()), runs, heads)

    def report_all(self, commits: list[str], runs: list[Run], heads: dict[str, str]) -> None:
        for commit in commits:
            with self.continuing_after_error(commit):
                try:
                    self.report(commit, runs, heads)
                except UnknownCommitError:
                    if commit in heads.values():
                        raise

    def needs_run(self, branch: str, commit: str, runs: list[Run]) -> bool:
        newest = newest_submission(runs, branch)
        if newest and newest.commit == commit:
            return newest.is_abandoned or self.is_withdrawn(newest)

        of_branch = [run for run in runs if run.branch == branch]
        recorded = self.recorded_result(branch, commit)
        if recorded is None or recorded.is_unbuilt:
            return self.forge.has_file(commit, PIPELINE_FILE)
        if recorded.outcome == "rejected":
            # Each try costs a clone, so it needs a sign that the file is not at fault.
            return "secret" in recorded.detail or any(run.commit == commit for run in of_branch)
        if newest is None:
            return False

        # The branch has returned to this commit, unless the status is of a newer run that was removed. Ids sort by time.
        recorded_id = recorded.url.rpartition("/")[2]
        return recorded_id < newest.id or any(run.id == recorded_id for run in of_branch)

    def build_or_queue(self, branch: str, commit: str, runs: list[Run]) -> None:
        ahead = next((run for run in runs if run.branch == branch and run.is_live and not run.is_abandoned), None)
        if self.settings.overlap == "wait" and ahead:
            self.queue(branch, commit, ahead)
        else:
            self.build(branch, commit, runs)

    def queue(self, branch: str, commit: str, ahead: Run) -> None:
        url = f"{self.settings.dashboard}/#/pipelines/{ahead.id}"
        with suppress(UnknownCommitError):
            history = self.history(ahead.commit)
            if commit not in noted_commits(history):
                note = Status(history[-1].state if history else "pending", NOTE_PREFIX + commit, url)
                self.forge.post(ahead.commit, note)
                history.append(note)

        self.unsubmitted.setdefault(commit, {})[branch] = Result("queued", f"behind pipeline {ahead.id.removeprefix('pipe_')}", url)

    def build(self, branch: str, commit: str, runs: list[Run]) -> None:
        previous = newest_submission(runs, branch)
        previous_id = previous.id if previous else ""
        try:
            self.submit(branch, commit, previous_id)
        except ConflictError as error:
            # Two clones are never identical, so the slower of two concurrent polls gets a conflict.
            newest = newest_submission(self.cluster.runs(self.repo), branch)
            if newest is None or newest.id == previous_id:
                self.reject(branch, commit, str(error))
        except RejectedError as error:
            self.reject(branch, commit, str(error))

    def reject(self, branch: str, commit: str, reason: str) -> None:
        result = Result("rejected", reason, f"{self.settings.dashboard}/#/schedules/{self.settings.schedule}")
        self.unsubmitted.setdefault(commit, {})[branch] = result

        # A status may be too short for the whole reason.
        description = describe(short_name(branch), result)
        if all(status.description != description for status in self.history(commit)):
            print(f"{self.repo} {commit[:10]} is rejected: {reason}")

    def submit(self, branch: str, commit: str, previous_id: str) -> None:
        with TemporaryDirectory(dir=".") as directory, TemporaryFile(dir=".") as archive:
            clone = Path(directory)
            self.remote.clone(commit, clone)
            file = read_text(clone / PIPELINE_FILE, MAX_FILE_BYTES)
            params = self.cluster.declared_params(file, {"branch": branch, "commit": commit})

            pack(clone, archive)
            bundle = self.cluster.upload(archive)

        # A concurrent poll may have submitted a newer head by now, which this commit must not replace.
        if self.remote.heads().get(branch) == commit:
            self.cluster.submit(self.repo, branch, commit, {"file": file, "params": params, "bundles": [bundle]}, previous_id)

    def cancel_withdrawn(self, branch: str, head: str, runs: list[Run]) -> None:
        """Ends a branch's runs if its head got no run to replace them."""
        newest = newest_submission(runs, branch)
        if newest is None or newest.commit == head:
            return

        # The newest submission has already replaced the runs before it.
        unreplaced = [run for run in runs[runs.index(newest) :] if run.branch == branch and run.commit != head]
        live = [run for run in unreplaced if run.is_live and run.status != "CANCELLED"]
        if not live:
            return

        successor = newest_submission(self.cluster.runs(self.repo), branch)
        if successor and successor.id != newest.id:
            return

        # A retry is on purpose if it follows the poll that has handled the push.
        is_handled = self.recorded_result(branch, head) is not None or any(self.is_withdrawn(run) for run in unreplaced)
        for run in reversed(live):
            if not (run.is_retry and is_handled):
                self.cluster.cancel(run, WITHDRAWN_PREFIX + head[:10])

    def is_withdrawn(self, run: Run) -> bool:
        return run.status == "CANCELLED" and self.cluster.result(run).detail.startswith(WITHDRAWN_PREFIX)

    def cancel_abandoned(self, runs: list[Run], heads: dict[str, str]) -> None:
        """A head's abandoned run stays until it has a successor, because a cancelled run would count as the head's build."""
        newest_of_heads = {run.branch: run for run in runs if heads.get(run.branch) == run.commit}
        for run in runs:
            if run.is_abandoned and run != newest_of_heads.get(run.branch):
                self.cluster.cancel(run, "its submission was interrupted")

    def report(self, commit: str, runs: list[Run], heads: dict[str, str]) -> None:
        newest_runs = {run.branch: run for run in runs if run.commit == commit and not run.is_changed}
        results = {branch: self.cluster.result(run) for branch, run in newest_runs.items()} | self.unsubmitted.get(commit, {})

        # A head stays queued if its submission has failed.
        for branch in (branch for branch, head in heads.items() if head == commit):
            recorded = self.recorded_result(branch, commit)
            if recorded and recorded.outcome == "queued":
                results.setdefault(branch, recorded)

        for status in missing_statuses(self.history(commit), results, heads):
            self.forge.post(commit, status)
            print(f"{self.repo} {commit[:10]} {status.description}")

    def recorded_result(self, branch: str, commit: str) -> Result | None:
        return recorded_results(self.history(commit)).get(short_name(branch))

    def history(self, commit: str) -> list[Status]:
        if commit not in self.histories:
            self.histories[commit] = self.forge.history(commit)
        return self.histories[commit]

    @contextmanager
    def continuing_after_error(self, commit: str) -> Iterator[None]:
        """Keeps a problem with one commit from blocking the others."""
        try:
            yield
        except UnavailableError:
            raise
        except (PollError, OSError) as error:
            self.fail(f"commit {commit[:10]}: {error}")

    def fail(self, message: str) -> None:
        print(f"error: {self.repo}: {message}", file=sys.stderr)
        self.has_failed = True


def newest_submission(runs: list[Run], branch: str) -> Run | None:
    """A branch's newest run, apart from retries: a user may retry an old commit on purpose."""
    return next((run for run in reversed(runs) if run.branch == branch and not run.is_retry), None)


def main() -> int:
    try:
        settings = read_settings(os.environ)
        cluster = Cluster(settings)
        cluster.check_rights()
        last_success = cluster.last_successful_poll()
    except PollError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1

    reported_until = last_success - RECHECK_MARGIN if last_success else datetime.min.replace(tzinfo=timezone.utc)
    polls = [RepositoryPoll(settings, cluster, repo) for repo in settings.repos]
    for poll in polls:
        try:
            poll.run(reported_until)
        except PollError as error:
            poll.fail(str(error))
    return 1 if any(poll.has_failed for poll in polls) else 0


if __name__ == "__main__":
    sys.exit(main())
