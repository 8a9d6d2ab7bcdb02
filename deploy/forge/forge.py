"""A repository in the REST API of Gitea, Forgejo or GitHub."""

import ssl
import time
import urllib.request
from dataclasses import asdict, dataclass

from errors import PollError, RefusedStatusError, UnavailableError, UnknownCommitError
from events import PUSH
from settings import Settings
from statuses import Status
from transport import Json, Response, Transport

# A commit that is built every hour collects thousands of statuses. Only the newest ones matter.
MAX_STATUS_PAGES = 10
RETRY_DELAYS_SECONDS = (1, 2, 4)
# GitHub asks for this wait if a rate limit names none.
DEFAULT_RATE_LIMIT_SECONDS = 60
# A wrong clock or header must not silence the bridge for longer than GitHub's own window.
MAX_RATE_LIMIT_SECONDS = 3600


@dataclass
class RateLimit:
    # Seconds since 1970.
    resumes_at: int = 0

    def check(self) -> None:
        if (seconds := self.resumes_at - time.time()) > 0:
            raise UnavailableError(f"the forge's API rate limit lasts another {seconds:.0f} s")

    def observe(self, response: Response) -> None:
        """GitHub reports its rate limits with 403 or 429."""
        if response.status not in (403, 429):
            return

        now = int(time.time())
        retry_after = response.headers.get("Retry-After", "")
        reset = response.headers.get("X-RateLimit-Reset", "")
        if retry_after.isdecimal():
            self.resumes_at = now + int(retry_after) + 1
        elif response.headers.get("X-RateLimit-Remaining") == "0" and reset.isdecimal():
            self.resumes_at = int(reset) + 1
        elif response.status == 429 or "rate limit" in response.message:
            self.resumes_at = now + DEFAULT_RATE_LIMIT_SECONDS
        self.resumes_at = min(self.resumes_at, now + MAX_RATE_LIMIT_SECONDS)


def api_url(kind: str, url: str) -> str:
    if kind == "gitea":
        return f"{url}/api/v1"
    return "https://api.github.com" if url == "https://github.com" else f"{url}/api/v3"


def forge_transport(settings: Settings) -> Transport:
    return Transport(settings.token, ssl.create_default_context(), urllib.request.getproxies())


class Forge:
    def __init__(self, settings: Settings, repo: str, rate_limit: RateLimit) -> None:
        self.transport = forge_transport(settings)
        self.url = f"{api_url(settings.kind, settings.url)}/repos/{repo}"
        self.schedule = settings.schedule
        self.rate_limit = rate_limit

        # Both lists begin with the newest. Gitea's default sorts statuses by whole seconds, which is no stable order for pages.
        is_gitea = settings.kind == "gitea"
        self.state_key = "status" if is_gitea else "state"
        self.statuses_query = "limit=50&sort=leastindex" if is_gitea else "per_page=100"
        self.pulls_query = "limit=50&sort=recentupdate" if is_gitea else "per_page=100&sort=updated&direction=desc"

    def context(self, event: str) -> str:
        return f"hodei/{self.schedule}" if event == PUSH else f"hodei/{self.schedule}/{event}"

    def pulls(self, page: int, etag: str = "") -> Response:
        """A page of the open pull requests, or the status 304 if it still has that ETag."""
        response = self.get(f"pulls?state=open&{self.pulls_query}&page={page}", {"If-None-Match": etag} if etag else {})
        if response.status == 404:
            raise PollError("the forge's API does not find the pull requests; check that they are enabled, and the token's permissions")
        if response.status != 304:
            check(response, "list pull requests")
        return response

    def history(self, event: str, commit: str) -> list[Status]:
        """The statuses that this schedule has given a commit for an event, oldest first."""
        by_id = {}
        for page in range(1, MAX_STATUS_PAGES + 1):
            response = self.get(f"commits/{commit}/statuses?{self.statuses_query}&page={page}")
            if response.status in (404, 422):
                raise UnknownCommitError("the forge's API does not find the commit; check `kind` and the token's permissions")
            check(response, "read statuses")

            by_id.update({item["id"]: self.parse_status(item) for item in response.body if item["context"] == self.context(event)})
            if not response.has_next_page:
                break
        return [by_id[number] for number in sorted(by_id)]

    def post(self, event: str, commit: str, status: Status) -> None:
        response = self.send(f"statuses/{commit}", {**asdict(status), "context": self.context(event)})
        if response.status == 422 and response.message.startswith("No commit found"):
            raise UnknownCommitError(response.message)
        if response.status == 422:
            raise RefusedStatusError(f"cannot post a status: HTTP 422: {response.message}")
        check(response, "post a status")

    def get(self, path: str, headers: dict[str, str] | None = None) -> Response:
        """Retries an internal error, which Gitea returns for a moment after the first push to a repository."""
        for delay in RETRY_DELAYS_SECONDS:
            response = self.send(path, headers=headers)
            if response.status != 500:
                return response
            time.sleep(delay)
        return self.send(path, headers=headers)

    def send(self, path: str, body: Json | None = None, headers: dict[str, str] | None = None) -> Response:
        self.rate_limit.check()
        response = self.transport.send(f"{self.url}/{path}", body, headers)
        self.rate_limit.observe(response)
        return response

    def parse_status(self, item: Json) -> Status:
        return Status(item[self.state_key], item["description"] or "", item["target_url"] or "")


def check(response: Response, action: str) -> None:
    if response.is_ok:
        return

    message = f"cannot {action}: HTTP {response.status}: {response.message}"
    if response.status in (301, 307, 308):
        raise UnavailableError(f"{message}; if the repository was renamed, change `repos`")
    if response.status in (401, 403, 429, 502, 503, 504):
        raise UnavailableError(message)
    raise PollError(message)
