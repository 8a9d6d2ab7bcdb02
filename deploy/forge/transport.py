"""HTTP requests with JSON responses. Redirects are not followed, so a credential reaches only the server that it is for."""

import json
import os
import ssl
import urllib.request
from dataclasses import dataclass
from email.message import Message
from http.client import HTTPException
from typing import IO, Any

from errors import UnavailableError

IDLE_TIMEOUT_SECONDS = 60

Json = dict[str, Any]


@dataclass(frozen=True)
class Response:
    status: int
    headers: Message
    body: Any

    @property
    def is_ok(self) -> bool:
        return 200 <= self.status < 300 and self.body is not None

    @property
    def has_next_page(self) -> bool:
        return 'rel="next"' in self.headers.get("Link", "")

    @property
    def message(self) -> str:
        """The explanation of an error. Hodei, Gitea and GitHub use the same key."""
        if "Location" in self.headers:
            return f"moved to {self.headers['Location']}"
        return str(self.body.get("message", "")) if isinstance(self.body, dict) else "unexpected response"


class Transport:
    def __init__(self, token: str, tls: ssl.SSLContext, proxies: dict[str, str]) -> None:
        self.headers = {"Authorization": f"Bearer {token}", "Accept": "application/json", "User-Agent": "hodei-forge"}
        self.opener = urllib.request.OpenerDirector()
        self.opener.add_handler(urllib.request.ProxyHandler(proxies))
        self.opener.add_handler(urllib.request.HTTPHandler())
        self.opener.add_handler(urllib.request.HTTPSHandler(context=tls))

    def send(
        self, url: str, body: Json | IO[bytes] | None = None, headers: dict[str, str] | None = None, method: str | None = None
    ) -> Response:
        """By default sends a GET, or a POST if there is a body: JSON or a tar file."""
        request = urllib.request.Request(url, headers=self.headers | (headers or {}), method=method)
        if isinstance(body, dict):
            request.data = json.dumps(body).encode()
            request.add_header("Content-Type", "application/json")
        elif body is not None:
            request.data = body
            request.add_header("Content-Type", "application/x-tar")
            request.add_header("Content-Length", str(body.seek(0, os.SEEK_END)))
            body.seek(0)

        try:
            with self.opener.open(request, timeout=IDLE_TIMEOUT_SECONDS) as response:
                return Response(response.status, response.headers, parse_json(response.read()))
        except (OSError, HTTPException) as error:
            raise UnavailableError(f"cannot reach {request.host}: {getattr(error, 'reason', error)}") from error


def parse_json(content: bytes) -> Any:
    try:
        return json.loads(content)
    except ValueError:
        return None
