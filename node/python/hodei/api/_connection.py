"""Requests to the HTTP API that survive the loss of a node.

Every request may be repeated: it reads, or has an id by which the cluster applies it at most once. So `Retry` tries one node after the
other until a deadline. A `Connection` also knows what has to be stopped when it is closed or the process exits.
"""

import atexit
import json
import logging
import os
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from email.message import Message
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from types import TracebackType
from typing import Any

from .._errors import ApiError, ConfigError, Conflict, HodeiError, InvalidRequest, NotAllowed, NotFound, OutcomeUnknown, Unavailable
from ._http import ConnectError, Pool, ProxyRefused, Response, TransportError, with_query
from ._target import Target

Json = dict[str, Any]

# Nodes answer within 15 seconds, and streams have a keep-alive at that interval.
READ_TIMEOUT = 20.0
# An attempt gets so long, however little time is left.
MIN_READ_TIMEOUT = 3.0
MIN_RETRY_DELAY = 0.05
MAX_RETRY_DELAY = 1.0
# An upload that is under way outlasts a gap of a minute in the network.
RESUME_TIMEOUT = 90.0
# An outage that lasts longer is logged.
QUIET_OUTAGE = 30.0
REPEATED_WARNING_INTERVAL = 60.0
# How long an update may be retried. The cluster forgets request ids, and would then apply a retry as a new change.
MAX_UPDATE_TIME = 300.0
ERRORS: dict[int, type[ApiError]] = {
    **dict.fromkeys((400, 413), InvalidRequest),
    **dict.fromkeys((401, 403), NotAllowed),
    **dict.fromkeys((408, 429), Unavailable),
    404: NotFound,
    409: Conflict,
}

log = logging.getLogger("hodei")
_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
# What has to be stopped, and with which connection.
_deferred: dict[Callable[[], None], "Connection"] = {}


class Connection:
    def __init__(self, target: Target, timeout: float, outage: float) -> None:
        self.target = target
        self.timeout = timeout
        self.outage = outage
        self.servers = list(target.servers)
        self.caller = ""
        self.is_closed = False
        # Nodes of release 0.4.0 take no files with a submission, and give none with a wait.
        self.carries_files = True
        self._warned: dict[str, float] = {}
        self._pools: dict[int, Pool] = {}

    def __reduce__(self) -> str:
        raise TypeError("a connection to a cluster cannot be pickled")

    def pool(self) -> Pool:
        """A forked process gets its own, and leaves the sockets of its parent alone."""
        return self._pools.get(os.getpid()) or self._pools.setdefault(os.getpid(), Pool(self.target.tls, self.target.proxy))

    def get(self, path: str, **params: str | int) -> Json:
        return Retry(self).json("GET", path, params=params)

    def update(self, method: str, path: str, body: Json) -> Json:
        """Changes a stored value. All tries share a request id, so that a retry cannot undo another client's later change."""
        return Retry(self, min(self.timeout, MAX_UPDATE_TIME), writes=True).json(method, path, json=body)

    def pages(self, path: str, **params: str | int) -> Iterator[Json]:
        """The items of a list, in the largest pages that a node allows."""
        return self.items(path, limit=1000, **params)

    def items(self, path: str, patience: float | None = None, /, **params: str | int) -> Iterator[Json]:
        """The items of all pages of a list. `patience` is as for `Retry`."""
        while True:
            page = Retry(self, patience).json("GET", path, params=params)
            yield from page["items"]
            if not page["next_cursor"]:
                return
            params["cursor"] = page["next_cursor"]

    def learn(self, headers: Message) -> None:
        """Each response names the caller and all nodes."""
        self.caller = headers.get("hodei-caller", self.caller)
        if self.target.reaches_nodes and (members := headers.get("hodei-servers")):
            wanted = dict.fromkeys([*self.target.servers, *members.split(",")])
            self.servers = list(dict.fromkeys([server for server in self.servers if server in wanted] + list(wanted)))

    def demote(self, server: str) -> None:
        self.servers = sorted(self.servers, key=lambda other: other == server)

    def warn(self, topic: str, message: str) -> None:
        """Logs at most one warning a minute about a topic."""
        now = time.monotonic()
        if topic not in self._warned or now > self._warned[topic] + REPEATED_WARNING_INTERVAL:
            self._warned[topic] = now
            log.warning("hodei: %s", message)

    def defer(self, stop: Callable[[], None]) -> None:
        """Runs `stop` when the connection is closed, at the latest when the process exits."""
        _deferred[stop] = self

    def forget(self, stop: Callable[[], None]) -> None:
        _deferred.pop(stop, None)

    def close(self) -> None:
        for stop, connection in reversed(_deferred.copy().items()):
            if connection is self and _deferred.pop(stop, None) is not None:
                stop()
        self.is_closed = True
        if pool := self._pools.pop(os.getpid(), None):
            pool.close()


class Retry:
    """The attempts of one request. Its `with` block is one attempt, and swallows the errors that another node may not have:

        while True:
            with retry:
                return retry.send("GET", path).json()

    It raises an error when nothing has worked for `patience` seconds. A server that has answered with `Retry-After` is left alone for
    so long, while the others are tried.
    """

    def __init__(self, connection: Connection, patience: float | None = None, *, writes: bool = False) -> None:
        self._connection = connection
        self._patience = connection.timeout if patience is None else patience
        self._writes = writes
        self._request_id = uuid.uuid4().hex if writes else ""
        self.may_be_done = False
        self._server = ""
        self._response: Response | None = None
        self._not_before: dict[str, float] = {}
        self.note_progress()

    def note_progress(self) -> None:
        """Gives a stream a new deadline."""
        self._failures = 0
        self._since = time.monotonic()
        self._errors: dict[str, BaseException] = {}

    def outlast_gap(self) -> None:
        """Gives an upload that has advanced the time to begin again after a gap."""
        waited = time.monotonic() - self._since
        self._patience = max(self._patience, waited + min(RESUME_TIMEOUT, self._connection.outage))

    def json(self, method: str, path: str, *, takes: float = 0.0, **request: Any) -> Json:
        """The body of the response. `takes` is how long the request keeps a healthy node busy."""
        while True:
            with self:
                left = self._since + self._patience - time.monotonic()
                response = self.send(method, path, timeout=takes + min(max(left, MIN_READ_TIMEOUT), READ_TIMEOUT), **request)
                try:
                    return dict(response.json())
                except (ValueError, TypeError):
                    if "json" in response.headers.get("content-type", ""):
                        raise cut_short() from None
                    raise ConfigError(f"{self._server} is not the HTTP API of Hodei") from None

    def send(
        self,
        method: str,
        path: str,
        *,
        timeout: float = READ_TIMEOUT,
        params: Json | None = None,
        headers: dict[str, str] | None = None,
        json: Json | None = None,
        content: bytes | Iterable[bytes] = b"",
        quiet: bool = False,
    ) -> Response:
        """A successful response, whose body is not read yet. Unless `quiet`, its notes are logged, such as whose job a name means."""
        headers, path = dict(headers or {}), with_query(f"/api/v1{path}", params or {})
        if json is not None:
            content, headers["Content-Type"] = _encode(json).encode(), "application/json"
        if self._request_id:
            headers["Hodei-Request-Id"] = self._request_id
        if key := self._connection.target.key:
            headers["Authorization"] = f"Bearer {key}"
        self._response = response = self._connection.pool().request(self._server, method, path, headers, content, timeout)
        if not 200 <= response.status < 300:
            if response.status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                raise ProxyRefused(f"the proxy answered {response.status} {response.reason}")
            self._not_before[self._server] = time.monotonic() + _retry_after(response.headers)
            raise _api_error(response)
        self._connection.learn(response.headers)
        for note in () if quiet else response.headers.get_all("hodei-note", []):
            self._connection.warn(note, note)
        return response

    def __enter__(self) -> None:
        rounds, tried = divmod(self._failures, len(self._connection.servers))
        # Nodes that fail at once do not keep a short request from trying the others.
        if self._failures and (not tried or time.monotonic() > self._since + self._patience + MIN_READ_TIMEOUT):
            self._give_up_if_hopeless()
            time.sleep(min(MIN_RETRY_DELAY * 2 ** min(rounds, 10), MAX_RETRY_DELAY))
        while not self._connection.is_closed:
            now = time.monotonic()
            self._server = min(self._connection.servers, key=lambda server: max(self._not_before.get(server, now), now))
            if (wait := self._not_before.get(self._server, now) - now) <= 0:
                return
            self._give_up_if_hopeless()
            time.sleep(max(min(wait, self._since + self._patience - now, MAX_RETRY_DELAY), 0))
        raise HodeiError("the connection to the cluster is closed")

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> bool:
        if self._response:
            self._response.close()
            self._response = None
        if isinstance(error, KeyboardInterrupt):
            self.may_be_done = self._writes
        if not isinstance(error, TransportError | Unavailable):
            if isinstance(error, ApiError):
                error.not_done = not self.may_be_done and (error.not_done or not self._writes)
            return False
        was_not_sent = isinstance(error, ConnectError)
        self.may_be_done |= self._writes and not (error.not_done if isinstance(error, ApiError) else was_not_sent)
        self._failures += 1
        self._errors[self._server] = error
        self._connection.demote(self._server)
        return True

    def _give_up_if_hopeless(self) -> None:
        errors, waited = self._errors, time.monotonic() - self._since
        reasons = "; ".join(f"{server}: {str(error) or type(error).__name__}" for server, error in errors.items())
        is_complete = errors.keys() >= set(self._connection.servers)
        if is_complete and all(map(_is_rejected_certificate, errors.values())):
            raise ConfigError(f"TLS failed; check that the identity or `ca` belongs to this cluster, and is not expired ({reasons})")
        if is_complete and all(isinstance(error, ProxyRefused) for error in errors.values()):
            raise ConfigError(f"proxy: check its credentials, and that it permits connections to these ports ({reasons})")
        codes = {error.code for error in errors.values() if isinstance(error, ApiError)}
        if waited < self._patience:
            if waited > QUIET_OUTAGE:
                self._connection.warn("outage", f"the cluster is unavailable; still trying ({reasons})")
        elif self.may_be_done:
            raise OutcomeUnknown(f"the request may have taken effect, but no node confirms it ({reasons})", not_done=False)
        else:
            raise Unavailable(f"no node could serve the request for {waited:.0f} s ({reasons})", code=min(codes, default=""))


def cut_short() -> Unavailable:
    """A proxy may hide that its connection to the node broke."""
    return Unavailable("the response ended early", not_done=False)


def _retry_after(headers: Message) -> float:
    """Seconds. The header has a number or a date, which counts from the response's own."""
    value = headers.get("retry-after", "").strip()
    if value.isdecimal():
        return float(value)
    with suppress(OverflowError, ValueError):
        if until := parsedate_tz(value):
            sent = parsedate_tz(headers.get("date", ""))
            return mktime_tz(until) - (mktime_tz(sent) if sent else time.time())
    return 0.0


def _is_rejected_certificate(error: BaseException) -> bool:
    return any(reason in str(error) for reason in ("CERTIFICATE_", "_CERTIFICATE", "UNKNOWN_CA", "WRONG_VERSION_NUMBER"))


def _api_error(response: Response) -> ApiError:
    kind = ERRORS.get(response.status, Unavailable if response.status >= 500 else ApiError)
    try:
        body = response.json()
        return kind(body["message"], code=body["code"], field=(body["details"] or {}).get("field"), not_done=body["not_done"])
    except (ValueError, KeyError, TypeError):
        # A proxy has answered, or another program.
        message = f"{response.url} answered {response.status} {response.reason}"
        return kind(message, not_done=response.status < 500)


@atexit.register
def _close_all() -> None:
    for connection in set(_deferred.copy().values()):
        connection.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_deferred.clear)
