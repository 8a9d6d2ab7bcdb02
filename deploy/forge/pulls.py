"""The open pull requests of a repository. If nothing has changed, listing them costs one API request, however many there are."""

import hashlib
import json
from dataclasses import dataclass, field

from errors import PollError
from events import BRANCH_PREFIX, PULL_PREFIX, PULL_REQUEST, Build
from forge import Forge
from transport import Json

MAX_PAGES = 100


@dataclass(frozen=True)
class Pull:
    number: int
    source: str
    target: str
    commit: str

    @property
    def build(self) -> Build:
        return Build(PULL_REQUEST, f"{PULL_PREFIX}{self.number}", self.commit, self.target)

    def is_trusted(self, selected_branches: dict[str, str]) -> bool:
        """Whether a user with write access has pushed the commit. Gitea's AGit lets any reader open a pull request without a fork."""
        return selected_branches.get(BRANCH_PREFIX + self.source) == self.commit


@dataclass(frozen=True)
class PullList:
    # Only those whose source is in the same repository.
    items: list[Pull] = field(default_factory=list)
    # Both describe the first page, which has the pull requests that changed last. Gitea has no ETag.
    etag: str = ""
    fingerprint: str = ""


def list_pulls(forge: Forge, known: PullList) -> PullList:
    response = forge.pulls(page=1, etag=known.etag)
    if response.status == 304:
        return known

    etag = response.headers.get("ETag", "")
    versions = [(item["number"], item["head"]["sha"], item["base"]["ref"], item["updated_at"]) for item in response.body]
    fingerprint = hashlib.sha256(json.dumps([versions, response.headers.get("X-Total-Count")]).encode()).hexdigest()
    if fingerprint == known.fingerprint:
        return PullList(known.items, etag, fingerprint)

    items = list(response.body)
    for page in range(2, MAX_PAGES + 1):
        if not response.has_next_page:
            return PullList([parse_pull(item) for item in items if not is_from_fork(item)], etag, fingerprint)
        response = forge.pulls(page)
        items += response.body
    raise PollError(f"the repository has {MAX_PAGES} or more pages of open pull requests")


def is_from_fork(item: Json) -> bool:
    """The source repository is null if the fork was deleted."""
    return item["head"]["repo"] is None or bool(item["head"]["repo"]["id"] != item["base"]["repo"]["id"])


def parse_pull(item: Json) -> Pull:
    return Pull(item["number"], item["head"]["ref"], item["base"]["ref"], item["head"]["sha"])
