"""A mock of GitHub Enterprise Server on loopback: Git over HTTP, and the REST API for commit statuses and an empty list of pull requests.

usage: github.py PORT DIRECTORY TOKEN

It serves the bare repositories DIRECTORY/OWNER/NAME.git, and prints each status that it accepts. It appends each API request to
DIRECTORY/requests. While DIRECTORY/rate-limited exists, the API reports a rate limit that lasts as many seconds as that file says.
"""

import base64
import json
import os
import subprocess
import sys
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

PORT = int(sys.argv[1])
ROOT = Path(sys.argv[2])
TOKEN = sys.argv[3]
API_PREFIX = "/api/v3/repos/"
# Another CI posts this many statuses after each of the bridge's, which pushes those onto later pages.
OTHER_STATUSES = 100
PULLS_ETAG = 'W/"none"'

# By commit, newest first.
statuses: dict[str, list[dict[str, Any]]] = defaultdict(list)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_api = path.startswith(API_PREFIX)
        basic = base64.b64encode(f"x-access-token:{TOKEN}".encode()).decode()

        if self.headers["Authorization"] != (f"Bearer {TOKEN}" if is_api else f"Basic {basic}"):
            self.reply(401, {"message": "Bad credentials"})
        elif not is_api:
            self.serve_git(path, query, body)
        elif (ROOT / "rate-limited").exists():
            self.reply(
                403, {"message": "API rate limit exceeded for user ID 1."}, {"Retry-After": (ROOT / "rate-limited").read_text().strip()}
            )
        else:
            self.serve_api(path.removeprefix(API_PREFIX), dict(parse_qsl(query)), body)

    do_POST = do_GET

    def serve_api(self, path: str, query: dict[str, str], body: bytes) -> None:
        match self.command, path.split("/")[2:]:
            case "GET", ["pulls"]:
                self.reply(304 if self.headers["If-None-Match"] == PULLS_ETAG else 200, [], {"ETag": PULLS_ETAG})
            case "GET", ["commits", commit, "statuses"]:
                self.list_statuses(commit, int(query.get("page", 1)), min(int(query.get("per_page", 30)), 100))
            case "POST", ["statuses", commit]:
                self.create_status(commit, json.loads(body))
            case _:
                self.reply(404, {"message": "Not Found"})

    def list_statuses(self, commit: str, page: int, size: int) -> None:
        has_more = len(statuses[commit]) > page * size
        link = f'<?per_page={size}&page={page + 1}>; rel="next"' if has_more else ""
        self.reply(200, statuses[commit][(page - 1) * size : page * size], {"Link": link})

    def create_status(self, commit: str, status: dict[str, str]) -> None:
        description = status["description"]
        if status["state"] not in ("error", "failure", "pending", "success") or len(description) > 140 or max(description) > "\uffff":
            self.reply(422, {"message": "Validation Failed"})
            return

        other: dict[str, Any] = {"context": "other", "state": "success", "description": None, "target_url": None}
        for new in [status, *[other] * OTHER_STATUSES]:
            statuses[commit].insert(0, {**new, "id": len(statuses[commit])})
        print(commit, status["state"], description)
        self.reply(201, status)

    def serve_git(self, path: str, query: str, body: bytes) -> None:
        env = {
            **os.environ,
            "GIT_PROJECT_ROOT": str(ROOT),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
        }
        headers_and_body = subprocess.check_output(["git", "http-backend"], input=body, env=env)
        self.wfile.write(b"HTTP/1.0 200 OK\r\n" + headers_and_body)

    def reply(self, status: int, body: object, headers: dict[str, str] | None = None) -> None:
        with (ROOT / "requests").open("a") as requests:
            print(status, self.command, self.path.removeprefix(API_PREFIX).partition("?")[0], file=requests)

        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.end_headers()
        if status != 304:
            self.wfile.write(json.dumps(body).encode())

    def log_message(self, format: str, *arguments: object) -> None:
        """Only statuses are printed."""


server = HTTPServer(("127.0.0.1", PORT), Handler)
print("ready")
server.serve_forever()
