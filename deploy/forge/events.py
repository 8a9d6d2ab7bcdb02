"""What is built: a commit of a ref, for an event. Also what a pipeline learns about that, as parameters and variables."""

from dataclasses import dataclass

from errors import RejectedError
from transport import Json

PUSH = "push"
PULL_REQUEST = "pull_request"
TAG = "tag"
# The events of requests. All others come from a change of a ref.
REQUESTED_EVENTS = ("cron", "manual")
EVENTS = (PUSH, PULL_REQUEST, TAG, *REQUESTED_EVENTS)

BRANCH_PREFIX = "refs/heads/"
TAG_PREFIX = "refs/tags/"
PULL_PREFIX = "refs/pull/"


@dataclass(frozen=True)
class Build:
    event: str
    # Such as refs/heads/main, refs/tags/v1 or refs/pull/7.
    ref: str
    commit: str
    # The branch into which a pull request would be merged.
    target: str = ""
    # The id of the pipeline that has requested the build.
    request: str = ""

    @property
    def branch(self) -> str:
        return name_below(BRANCH_PREFIX, self.ref)

    @property
    def tag(self) -> str:
        return name_below(TAG_PREFIX, self.ref)

    @property
    def pull(self) -> str:
        return name_below(PULL_PREFIX, self.ref)

    def params(self, declared: list[Json]) -> dict[str, str] | None:
        """The values for a file with these parameters. None if the file does not want the event."""
        values = {"branch": self.branch, "commit": self.commit}
        events = listed_events(declared)
        if events is not None:
            values |= {"event": self.event, "tag": self.tag, "target": self.target}

        if self.event in (events or (PUSH, *REQUESTED_EVENTS)):
            return {param["name"]: values[param["name"]] for param in declared if param["name"] in values}
        if self.event in REQUESTED_EVENTS:
            raise RejectedError(f"params.event: the file does not list the event {self.event}")
        return None

    def variables(self, repo: str) -> dict[str, str]:
        """The names are Woodpecker's."""
        return {
            "CI": "true",
            "CI_REPO": repo,
            "CI_PIPELINE_EVENT": self.event,
            "CI_COMMIT_SHA": self.commit,
            "CI_COMMIT_BRANCH": self.branch,
            "CI_COMMIT_TAG": self.tag,
            "CI_COMMIT_PULL_REQUEST": self.pull,
            "CI_COMMIT_TARGET_BRANCH": self.target,
        }


def listed_events(declared: list[Json]) -> list[str] | None:
    """The events that a file lists. None if it has no list, or uses the name `event` for a choice of its own."""
    param = next((param for param in declared if param["name"] == "event"), None)
    if param is None or not param["one_of"]:
        return None

    unknown = [value for value in param["one_of"] if value not in EVENTS]
    if not unknown:
        return list(param["one_of"])
    if param["default"] is None:
        raise RejectedError(f"params.event.one_of: expected {', '.join(EVENTS[:-1])} or {EVENTS[-1]}, not {unknown[0]}")
    return None


def name_below(prefix: str, ref: str) -> str:
    return ref.removeprefix(prefix) if ref.startswith(prefix) else ""


def ref_name(ref: str) -> str:
    """A ref as users write it: main, v1 or #7."""
    return name_below(BRANCH_PREFIX, ref) or name_below(TAG_PREFIX, ref) or f"#{name_below(PULL_PREFIX, ref)}"
