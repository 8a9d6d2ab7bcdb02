"""A repository in the REST API of Gitea, Forgejo or GitHub."""

import ssl
import time
import urllib.request
from dataclasses import asdict

from errors import PollError, UnavailableError, UnknownCommitError
from settings import Settings
from statuses import Status
from transport import Json, Response, Transport

MAX_STATUS_PAGES = 200
RETRY_DELAYS_SECONDS = (1, 2, 4)


def api_url(kind: str, url: str) -> str:
    if kind == "gitea":
        return f"{url}/api/v1"
    return "https://api.github.com" if url == "https://github.com" else f"{url}/api/v3"


class Forge:
    def __init__(self, settings: Settings, repo: str) -> None:
        self.transport = Transport(settings.token, ssl.create_default_context(), urllib.request.getproxies())
        self.url = f"{api_url(settings.kind, settings.url)}/repos/{repo}"
        self.context = f"hodei/{settings.schedule}"

        is_gitea = settings.kind == "gitea"
        self.state_key = "status" if is_gitea else "state"
        # Gitea sorts by whole seconds by default, which is no stable order for pages.
        self.page_query = "limit=50&sort=highestindex" if is_gitea else "per_page=100"

    def has_file(self, commit: str, path: str) -> bool:
        response = self.get(f"contents/{path}?ref={commit}")
        if response.status == 404:
            return False

        check(response, f"read {path}")
        return True

    def history(self, commit: str) -> list[Status]:
        """All statuses that this schedule has given a commit, oldest first."""
        by_id = {}
        for page in range(1, MAX_STATUS_PAGES + 1):
            response = self.get(f"commits/{commit}/statuses?{self.page_query}&page={page}")
            if response.status in (404, 422):
                raise UnknownCommitError("the forge's API does not find the commit; check `kind` and the token's permissions")
            check(response, "read statuses")

            by_id.update({item["id"]: self.parse_status(item) for item in response.body if item["context"] == self.context})
            if 'rel="next"' not in response.headers.get("Link", ""):
                return [by_id[number] for number in sorted(by_id)]
        raise PollError(f"the commit has more than {MAX_STATUS_PAGES} pages of statuses")

    def post(self, commit: str, status: Status) -> None:
        response = self.transport.send(f"{self.url}/statuses/{commit}", {**asdict(status), "context": self.context})
        if response.status == 422 and response.message.startswith("No commit found"):
            raise UnknownCommitError(response.message)
        check(response, "post a status")

    def get(self, path: str) -> Response:
        """Retries an internal error, which Gitea returns for a moment after the first push to a repository."""
        url = f"{self.url}/{path}"
        for delay in RETRY_DELAYS_SECONDS:
            response = self.transport.send(url)
            if response.status != 500:
                return response
            time.sleep(delay)
        return self.transport.send(url)

    def parse_status(self, item: Json) -> Status:
        return Status(item[self.state_key], item["description"] or "", item["target_url"] or "")


def check(response: Response, action: str) -> None:
    if response.is_ok:
        return

    message = f"cannot {action}: HTTP {response.status}: {response.message}"
    # GitHub reports its rate limits with 403 or 429.
    if response.status in (401, 403, 429, 502, 503, 504):
        raise UnavailableError(message)
    raise PollError(message)
