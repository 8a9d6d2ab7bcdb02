"""Makes requests to the HTTP API, and fails over if a node is lost.

`Retry` tries one node after the other until a deadline. Every request is safe to retry: either it only reads, or it has an id that keeps
the cluster from applying it twice.

A `Connection` holds the list of nodes. It also holds the cleanup functions that run when it is closed.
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

# Nodes answer within 15 seconds, and send a keep-alive on streams at the same interval.
READ_TIMEOUT = 20.0
# The shortest read timeout of an attempt, even if the request's deadline is nearer.
MIN_READ_TIMEOUT = 3.0
MIN_RETRY_DELAY = 0.05
MAX_RETRY_DELAY = 1.0
# Extra seconds for an upload that has made progress, so that it survives a network outage of a minute.
RESUME_TIMEOUT = 90.0
# A warning is logged once an outage has lasted this many seconds.
OUTAGE_WARNING_DELAY = 30.0
REPEATED_WARNING_INTERVAL = 60.0
# The maximum seconds to retry an update. The cluster eventually forgets a request id, and would then apply a retry as a new change.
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
# The cleanups registered with `Connection.defer`, each with its connection.
_deferred: dict[Callable[[], None], "Connection"] = {}


class Connection:
    """The state that all requests to one cluster share: its nodes, the credentials, the timeouts and the open sockets."""

    def __init__(self, target: Target, timeout: float, outage: float) -> None:
        self.target = target
        self.timeout = timeout
        self.outage = outage
        self.servers = list(target.servers)
        self.caller = ""
        self.is_closed = False
        # Whether small files can be inlined in submissions and in the responses to waits. Release 0.4.0 supports neither.
        self.carries_files = True
        self._warned: dict[str, float] = {}
        self._pools: dict[int, Pool] = {}

    def __reduce__(self) -> str:
        raise TypeError("a connection to a cluster cannot be pickled")

    def pool(self) -> Pool:
        """Returns the connection pool of this process. A forked child must not use its parent's sockets."""
        return self._pools.get(os.getpid()) or self._pools.setdefault(os.getpid(), Pool(self.target.tls, self.target.proxy))

    def get(self, path: str, **params: str | int) -> Json:
        return Retry(self).json("GET", path, params=params)

    def update(self, method: str, path: str, body: Json) -> Json:
        """Changes a stored value. All attempts share a request id, so that a retry cannot undo another client's later change."""
        return Retry(self, min(self.timeout, MAX_UPDATE_TIME), writes=True).json(method, path, json=body)

    def pages(self, path: str, **params: str | int) -> Iterator[Json]:
        """Yields all items of a list, requesting the largest pages that a node allows."""
        return self.items(path, limit=1000, **params)

    def items(self, path: str, timeout: float | None = None, /, **params: str | int) -> Iterator[Json]:
        """Yields the items of all pages of a list. `timeout` is the retry timeout for each page."""
        while True:
            page = Retry(self, timeout).json("GET", path, params=params)
            yield from page["items"]
            if not page["next_cursor"]:
                return
            params["cursor"] = page["next_cursor"]

    def update_from_headers(self, headers: Message) -> None:
        """Updates the caller's id and the list of nodes from the headers of a response."""
        self.caller = headers.get("hodei-caller", self.caller)
        if self.target.reaches_nodes and (members := headers.get("hodei-servers")):
            wanted = dict.fromkeys([*self.target.servers, *members.split(",")])
            self.servers = list(dict.fromkeys([server for server in self.servers if server in wanted] + list(wanted)))

    def demote(self, server: str) -> None:
        """Moves a server that has failed to the end of the list."""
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
    """Retries one request across the nodes.

    Each `with` block is one attempt. The block suppresses the errors that are worth a retry, so the loop continues:

        while True:
            with retry:
                return retry.send("GET", path).json()

    After `timeout` seconds without progress, entering the block raises an error. If a server answers with `Retry-After`, it is skipped
    until that time. Set `writes` for a request that changes something, so that all its attempts carry the same request id.
    """

    def __init__(self, connection: Connection, timeout: float | None = None, *, writes: bool = False) -> None:
        self._connection = connection
        self._timeout = connection.timeout if timeout is None else timeout
        self._writes = writes
        self._request_id = uuid.uuid4().hex if writes else ""
        # Whether a failed attempt of a write may have taken effect.
        self.may_be_done = False
        self._server = ""
        self._response: Response | None = None
        self._not_before: dict[str, float] = {}
        self.note_progress()

    def note_progress(self) -> None:
        """Restarts the timeout and the backoff, for example after a stream has delivered data."""
        self._failures = 0
        self._since = time.monotonic()
        self._errors: dict[str, BaseException] = {}

    def extend_for_outage(self) -> None:
        """Extends the timeout of an upload that has made progress, so that it can restart after a network outage."""
        waited = time.monotonic() - self._since
        self._timeout = max(self._timeout, waited + min(RESUME_TIMEOUT, self._connection.outage))

    def json(self, method: str, path: str, *, busy_time: float = 0.0, **request: Any) -> Json:
        """Retries the request until it succeeds, and returns its JSON body.

        `busy_time` is the number of seconds that a healthy node needs for the request. It is added to the read timeout.
        """
        while True:
            with self:
                left = self._since + self._timeout - time.monotonic()
                response = self.send(method, path, timeout=busy_time + min(max(left, MIN_READ_TIMEOUT), READ_TIMEOUT), **request)
                try:
                    return dict(response.json())
                except (ValueError, TypeError):
                    if "json" in response.headers.get("content-type", ""):
                        raise truncated_response() from None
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
        """Makes one attempt, and returns the response with its body unread. Raises an error unless the response is a success.

        The notes in the response's headers are logged as warnings, unless `quiet` is set.
        """
        headers = dict(headers or {})
        path = with_query(f"/api/v1{path}", params or {})
        if json is not None:
            content = _encode(json).encode()
            headers["Content-Type"] = "application/json"
        if self._request_id:
            headers["Hodei-Request-Id"] = self._request_id
        if key := self._connection.target.key:
            headers["Authorization"] = f"Bearer {key}"

        # `__exit__` closes `_response` at the end of the attempt.
        self._response = response = self._connection.pool().request(self._server, method, path, headers, content, timeout)
        if not 200 <= response.status < 300:
            if response.status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                raise ProxyRefused(f"the proxy answered {response.status} {response.reason}")
            # Do not ask this server again before the time that its `Retry-After` header names.
            self._not_before[self._server] = time.monotonic() + _retry_after(response.headers)
            raise _api_error(response)

        self._connection.update_from_headers(response.headers)
        if not quiet:
            for note in response.headers.get_all("hodei-note", []):
                self._connection.warn(note, note)
        return response

    def __enter__(self) -> None:
        """Chooses the server for the next attempt, after a backoff if all servers have failed."""
        rounds, tried = divmod(self._failures, len(self._connection.servers))
        # Check the deadline only after all servers were tried, so that even a short timeout reaches every node. If the failures are slow
        # and the deadline is long past, check it at once.
        if self._failures and (not tried or time.monotonic() > self._since + self._timeout + MIN_READ_TIMEOUT):
            self._raise_if_exhausted()
            time.sleep(min(MIN_RETRY_DELAY * 2 ** min(rounds, 10), MAX_RETRY_DELAY))

        # Take the first server that has not asked for a delay with `Retry-After`, or wait for one.
        while not self._connection.is_closed:
            now = time.monotonic()
            self._server = min(self._connection.servers, key=lambda server: max(self._not_before.get(server, now), now))
            if (wait := self._not_before.get(self._server, now) - now) <= 0:
                return
            self._raise_if_exhausted()
            time.sleep(max(min(wait, self._since + self._timeout - now, MAX_RETRY_DELAY), 0))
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

        # The error is transient: record it, and suppress it so that the caller's loop tries again.
        had_no_effect = error.not_done if isinstance(error, ApiError) else isinstance(error, ConnectError)
        if self._writes and not had_no_effect:
            self.may_be_done = True
        self._failures += 1
        self._errors[self._server] = error
        self._connection.demote(self._server)
        return True

    def _raise_if_exhausted(self) -> None:
        """Raises an error if the deadline has passed, or if all servers fail because of a wrong configuration."""
        errors = self._errors
        waited = time.monotonic() - self._since
        reasons = "; ".join(f"{server}: {str(error) or type(error).__name__}" for server, error in errors.items())

        is_complete = errors.keys() >= set(self._connection.servers)
        if is_complete and all(map(_is_rejected_certificate, errors.values())):
            raise ConfigError(f"TLS failed; check that the identity or `ca` belongs to this cluster, and is not expired ({reasons})")
        if is_complete and all(isinstance(error, ProxyRefused) for error in errors.values()):
            raise ConfigError(f"proxy: check its credentials, and that it permits connections to these ports ({reasons})")

        codes = {error.code for error in errors.values() if isinstance(error, ApiError)}
        if waited < self._timeout:
            if waited > OUTAGE_WARNING_DELAY:
                self._connection.warn("outage", f"the cluster is unavailable; still trying ({reasons})")
        elif self.may_be_done:
            raise OutcomeUnknown(f"the request may have taken effect, but no node confirms it ({reasons})", not_done=False)
        else:
            raise Unavailable(f"no node could serve the request for {waited:.0f} s ({reasons})", code=min(codes, default=""))


def truncated_response() -> Unavailable:
    """Returns the error for a response whose body is incomplete.

    The transport does not always notice that, because a proxy may end a response cleanly after its connection to the node broke.
    """
    return Unavailable("the response ended early", not_done=False)


def _retry_after(headers: Message) -> float:
    """Returns the `Retry-After` delay in seconds. A date in that header is taken relative to the response's `Date`."""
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
        # The body is not an error of Hodei, so it came from a proxy or from another program.
        message = f"{response.url} answered {response.status} {response.reason}"
        return kind(message, not_done=response.status < 500)


@atexit.register
def _close_all() -> None:
    for connection in set(_deferred.copy().values()):
        connection.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_deferred.clear)
