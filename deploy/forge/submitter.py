"""Turns a commit into a run.

A rejected commit gets a run too, so that the team can read the reason and retry it. Its only job is held, and then marked as failed. So
it needs no worker, and its retry stays held until a poll has seen it.
"""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile

from cluster import Cluster, shorten
from errors import PollError, RejectedError
from events import Build
from remote import Remote, Snapshot, pack
from runs import REJECTED_LABEL, Run, group, labels
from settings import Settings
from transport import Json

MAX_DESCRIPTION_BYTES = 1024
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


@dataclass(frozen=True)
class Draft:
    """A commit that wants a run. It has either the body of its submission or the reason for its rejection."""

    build: Build
    snapshot: Snapshot
    submission: Json | None = None
    rejection: str = ""


@dataclass(frozen=True)
class Outcome:
    # None if the cluster accepts not even the run of a rejection, for example because the ref's name is too long.
    run: Run | None
    rejection: str = ""
    # Whether only the cluster's state has caused the rejection.
    is_blocked: bool = False


class Submitter:
    def __init__(self, settings: Settings, cluster: Cluster, remote: Remote, repo: str) -> None:
        self.settings = settings
        self.cluster = cluster
        self.remote = remote
        self.repo = repo

    def draft(self, build: Build, snapshot: Snapshot) -> Draft | None:
        """None if the commit has no pipeline for the event."""
        if snapshot.file_error:
            return Draft(build, snapshot, rejection=snapshot.file_error)
        if snapshot.file is None:
            return None

        try:
            params = build.params(self.cluster.declared_params(snapshot.file))
        except RejectedError as error:
            return Draft(build, snapshot, rejection=str(error))
        if params is None:
            return None

        env = build.variables(self.repo) if self.settings.sets_variables else {}
        run = {"file": snapshot.file, "params": params, "env": env, "pool": self.settings.build_pool}
        return Draft(build, snapshot, self.identity(build) | run)

    def submit(self, draft: Draft, base: str) -> Outcome:
        """Starts a run that replaces the earlier ones of its ref and event. Its changed paths are those since the commit `base`."""
        if draft.submission is None:
            return self.reject(draft.build, draft.rejection)
        if reason := self.cluster.rejection(draft.submission):
            return self.reject(draft.build, reason, is_blocked=self.cluster.is_valid(draft.submission))

        try:
            bundle = self.upload_clone(draft, base)
            return Outcome(self.cluster.submit({**draft.submission, "bundles": [bundle]}))
        except RejectedError as error:
            return self.reject(draft.build, str(error))

    def is_still_blocked(self, submission: Json, reason: str) -> bool:
        """Whether the cluster rejects a submission for the same reason as before. Each try has new ids."""
        current = self.cluster.rejection({**submission, "team": self.settings.team or None})
        return UUID.sub("", current) == UUID.sub("", reason)

    def upload_clone(self, draft: Draft, base: str) -> str:
        with TemporaryDirectory(dir=".") as directory, TemporaryFile(dir=".") as archive:
            clone = Path(directory)
            self.remote.clone(draft.build.commit, draft.build.tag, self.settings.depth, clone)
            (clone / ".git/changed").write_bytes(b"".join(path + b"\n" for path in self.changed_paths(draft.snapshot, base)))

            pack(clone, archive)
            return self.cluster.upload(archive)

    def changed_paths(self, snapshot: Snapshot, base: str) -> list[bytes]:
        """All paths if there is no base, or if the forge has lost it after a force push."""
        try:
            before = self.remote.tree(base) if base else {}
        except PollError:
            before = {}
        return sorted(path for path in snapshot.tree.keys() | before.keys() if snapshot.tree.get(path) != before.get(path))

    def reject(self, build: Build, reason: str, is_blocked: bool = False) -> Outcome:
        print(f"{self.repo} {build.commit[:10]} is rejected: {reason}")
        file = {
            "name": "rejected",
            "description": shorten(reason, MAX_DESCRIPTION_BYTES),
            "labels": {REJECTED_LABEL: "true"},
            "jobs": {"rejected": {"hold": True, "run": "exit 1"}},
        }

        try:
            run = self.cluster.submit({**self.identity(build), "file": json.dumps(file, ensure_ascii=False)})
        except RejectedError:
            run = None
        return Outcome(run, reason, is_blocked)

    def identity(self, build: Build) -> Json:
        return {
            "labels": labels(self.settings.schedule, self.repo, build),
            "replace": group(self.settings.schedule, self.repo, build),
            "team": self.settings.team or None,
        }
