"""A minimal HTTP/1.1 client with keep-alive. A general-purpose client would take most of the time of a short call."""

import http.client
import itertools
import json
import socket
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

from ._target import Proxy, is_url

CONNECT_TIMEOUT = 3.0
# Seconds that a proxy gets to resolve the destination and connect to it.
TUNNEL_TIMEOUT = 10.0
PROXY_REFUSALS = (401, 403, 405, 407)
# A connection that has been idle longer is not reused, because a firewall or a proxy may have dropped it.
MAX_IDLE_TIME = 5.0
# The maximum number of idle connections to keep for each server.
MAX_IDLE_CONNECTIONS = 16
BLOCK_SIZE = 1 << 16
# Every node's certificate has this name.
NODE_NAME = "node.hodei.internal"


class TransportError(Exception):
    """A network connection has failed. Unlike `OSError`, this never stands for an error of a local file."""


class ConnectError(TransportError):
    """The connection could not be established, so the request was not sent."""


class ProxyRefused(ConnectError):
    """The proxy does not accept the credentials or the destination."""


@contextmanager
def _raising(kind: type[TransportError]) -> Iterator[None]:
    try:
        yield
    except (OSError, http.client.HTTPException) as error:
        raise kind(str(error) or type(error).__name__) from error


class Response:
    """A response with its body unread. `close` returns the connection to the pool if the body was read to its end."""

    def __init__(self, pool: "Pool", server: str, url: str, connection: socket.socket) -> None:
        self._pool = pool
        self._server = server
        self._connection = connection
        self._message = http.client.HTTPResponse(connection)
        self._is_read = False

        try:
            with _raising(TransportError):
                self._message.begin()
        except BaseException:
            self._message.close()
            raise

        self.url = url
        self.status = self._message.status
        self.reason = self._message.reason
        self.headers = self._message.headers

    def blocks(self) -> Iterator[bytes]:
        """Yields the body in blocks as they arrive."""
        with _raising(TransportError):
            while block := self._message.read1(BLOCK_SIZE):
                yield block
        if self._message.length:
            raise TransportError("the connection was closed before the end of the response")
        self._is_read = True

    def json(self) -> Any:
        return json.loads(b"".join(self.blocks()))

    def close(self) -> None:
        self._message.close()
        if self._is_read and not self._message.will_close:
            self._pool.keep_for_reuse(self._server, self._connection)
        else:
            self._connection.close()


class Pool:
    """A thread-safe pool of the idle connections of one process. A server is given as a URL or as a node's address."""

    def __init__(self, tls: ssl.SSLContext, proxy: Proxy | None) -> None:
        tls.set_alpn_protocols(["http/1.1"])
        self._tls = tls
        self._proxy = proxy
        self._idle: dict[str, list[tuple[float, socket.socket]]] = {}
        self._is_closed = False

    def request(
        self, server: str, method: str, path: str, headers: Mapping[str, str], content: bytes | Iterable[bytes], timeout: float
    ) -> Response:
        """Sends a request, and returns the response with its body unread.

        If `content` is an iterable, `headers` must include `Content-Length`. `timeout` applies to each read and write separately.
        """
        base = urlsplit(server if is_url(server) else f"https://{server}")
        target = quote(base.path + path, safe="/?&=%+:@,")
        _, _, host = base.netloc.rpartition("@")

        # A body in bytes is sent in one write with the head. An iterable body follows block by block.
        body_bytes, body_blocks = (content, ()) if isinstance(content, bytes) else (b"", content)
        all_headers = {"Host": host, "Content-Length": str(len(body_bytes)), **headers}
        for name, value in all_headers.items():
            if not value.isprintable():
                raise ValueError(f"{name}: expected text without control characters")

        url = f"{base.scheme}://{all_headers['Host']}{target}"
        # A plain HTTP request goes to the proxy, if any, with an absolute URL. HTTPS goes through a tunnel that `_connect` opens.
        forwarding_proxy = self._proxy if base.scheme == "http" else None
        head = _head(method, url, all_headers | forwarding_proxy.headers) if forwarding_proxy else _head(method, target, all_headers)

        connection = self._reuse(server) or self._connect(server)
        try:
            connection.settimeout(timeout)
            for block in itertools.chain([head + body_bytes], body_blocks):
                # If the server has stopped reading, skip the rest of the body. The server's response may explain why.
                if not _send(connection, block):
                    break
            return Response(self, server, url, connection)
        except BaseException:
            connection.close()
            raise

    def keep_for_reuse(self, server: str, connection: socket.socket) -> None:
        idle = self._idle.setdefault(server, [])
        if self._is_closed or len(idle) >= MAX_IDLE_CONNECTIONS:
            connection.close()
        else:
            idle.append((time.monotonic(), connection))

    def close(self) -> None:
        self._is_closed = True
        for idle in list(self._idle.values()):
            with suppress(IndexError):
                while True:
                    idle.pop()[1].close()

    def _reuse(self, server: str) -> socket.socket | None:
        with suppress(KeyError, IndexError):
            while True:
                since, connection = self._idle[server].pop()
                if time.monotonic() < since + MAX_IDLE_TIME and _is_open(connection):
                    return connection
                connection.close()
        return None

    def _connect(self, server: str) -> socket.socket:
        """Opens a connection to a server, through the proxy if there is one."""
        base = urlsplit(server if is_url(server) else f"https://{server}")
        with _raising(ConnectError):
            port = base.port or (http.client.HTTP_PORT if base.scheme == "http" else http.client.HTTPS_PORT)
            address = (self._proxy.host, self._proxy.port) if self._proxy else (base.hostname, port)
            with _errors_naming_proxy(self._proxy):
                connection = socket.create_connection(address, CONNECT_TIMEOUT)

            try:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
                if base.scheme == "http":
                    return connection
                if self._proxy:
                    host = f"[{base.hostname}]" if ":" in str(base.hostname) else base.hostname
                    _open_tunnel(connection, self._proxy, f"{host}:{port}")
                return self._tls.wrap_socket(connection, server_hostname=base.hostname if is_url(server) else NODE_NAME)
            except BaseException:
                connection.close()
                raise


@contextmanager
def _errors_naming_proxy(proxy: Proxy | None) -> Iterator[None]:
    """Adds the proxy's address to the connection errors of the block."""
    try:
        yield
    except (OSError, http.client.HTTPException) as error:
        if proxy:
            raise ConnectError(f"proxy {proxy.host}:{proxy.port}: {error}") from error
        raise


def _open_tunnel(connection: socket.socket, proxy: Proxy, destination: str) -> None:
    # `HTTPResponse` buffers its reads, but it cannot consume bytes of the tunnel. A TLS server sends nothing until the client has spoken.
    with _errors_naming_proxy(proxy), http.client.HTTPResponse(connection, method="CONNECT") as answer:
        connection.settimeout(TUNNEL_TIMEOUT)
        connection.sendall(_head("CONNECT", destination, {"Host": destination, **proxy.headers}))
        answer.begin()
    if not 200 <= answer.status < 300:
        kind = ProxyRefused if answer.status in PROXY_REFUSALS else ConnectError
        raise kind(f"proxy {proxy.host}:{proxy.port} answered {answer.status} {answer.reason}")


def _head(method: str, target: str, fields: Mapping[str, str]) -> bytes:
    return "".join([f"{method} {target} HTTP/1.1\r\n", *(f"{name}: {value}\r\n" for name, value in fields.items()), "\r\n"]).encode()


def with_query(path: str, params: Mapping[str, Any]) -> str:
    query = urlencode({name: str(value).lower() if isinstance(value, bool) else value for name, value in params.items()}, quote_via=quote)
    return f"{path}?{query}" if query else path


def _send(connection: socket.socket, data: bytes) -> bool:
    """Sends data, and returns False if the server has stopped reading. The server's response may then explain why."""
    with _raising(TransportError), suppress(ConnectionError, ssl.SSLError):
        connection.sendall(data)
        return True
    return False


def _is_open(connection: socket.socket) -> bool:
    """Returns whether an idle connection is still open. If a read would not block, the server has closed the connection."""
    try:
        connection.settimeout(0)
        connection.recv(1)
    except OSError as error:
        return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
    return False
