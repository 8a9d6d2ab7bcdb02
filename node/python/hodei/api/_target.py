"""Finds the nodes and the credentials, as the command line does."""

import base64
import os
import ssl
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from .._errors import ConfigError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

StrPath = str | os.PathLike[str]

DEFAULT_PORT = 50051


@dataclass(frozen=True)
class Proxy:
    host: str
    port: int
    # The `Proxy-Authorization` header, if the proxy's URL has credentials.
    headers: dict[str, str] = field(repr=False)


@dataclass(frozen=True)
class Target:
    """Where a cluster is, and how to authenticate to it."""

    # Each server is a URL of the HTTP API or the address of a node.
    servers: list[str]
    tls: ssl.SSLContext
    key: str | None = field(repr=False)
    # Whether the client trusts the cluster's CA. Only then can it fail over to the nodes that it discovers.
    reaches_nodes: bool
    proxy: Proxy | None


def is_url(server: str) -> bool:
    return "://" in server


def resolve(
    url: str | Sequence[str] | None, key: str | None, ca: StrPath | None, identity: StrPath | None, proxy: str | None = None
) -> Target:
    """Returns the target for the arguments of `connect`.

    A missing address or identity is taken from the environment, or else from the configuration file of the command line.
    """
    addresses = os.environ.get("HODEI_SERVER", "") if url is None else url
    servers = [server for server in (addresses.split(",") if isinstance(addresses, str) else addresses) if server.strip()]

    if key is not None:
        key = key.strip()
        if not (key and key.isascii() and key.isprintable()):
            raise ConfigError("key: expected an API key, as `hodei-node key create` prints it")
    if not (key or identity):
        identity = os.environ.get("HODEI_IDENTITY")

    if not servers:
        # Use the command line's default cluster.
        client_config = _read_toml("client.toml")
        servers = client_config.get("servers", [])
        if not identity:
            servers = [*servers, *_discovered_nodes(servers)]
        if key and not ca and "identity" in client_config:
            # An API key brings no CA to verify the nodes with, so take the CA from the default cluster's identity.
            ca = Path(client_config["identity"], "ca.pem")

    if not (key or identity):
        identity = _read_toml("client.toml").get("identity")

    if not servers:
        raise ConfigError("no cluster: pass its address, set HODEI_SERVER, or run `hodei-node enroll`; `hodei.local()` starts one")
    if not (key or identity):
        raise ConfigError("no credentials: pass `key` or `identity`, set HODEI_IDENTITY, or run `hodei-node enroll`")

    servers = list(dict.fromkeys(map(_normalized, servers)))

    # A node's certificate can be verified only with the cluster's CA. A URL may have a publicly trusted certificate.
    has_ca = bool(ca or identity)
    if not (has_ca or all(map(is_url, servers))):
        raise ConfigError("ca: expected the cluster's ca.pem, to verify its nodes")
    return Target(servers, _tls(ca, identity), key, reaches_nodes=has_ca, proxy=_proxy(proxy) if proxy else None)


def _discovered_nodes(servers: list[str]) -> list[str]:
    """Returns the further nodes that the command line has discovered and cached for these servers."""
    cached = _read_toml("servers.toml")
    nodes: list[str] = cached.get("servers", [])
    return nodes if cached.get("of") == [_normalized(server) for server in servers] else []


def _proxy(url: str) -> Proxy:
    """Parses the URL of a proxy. Errors do not quote the URL, because it may contain a password."""
    error = ConfigError("proxy: expected http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")
    if not isinstance(url, str):
        raise error

    try:
        parts = urlsplit(url if is_url(url) else f"http://{url}")
        port = parts.port or 80
    except ValueError:
        raise error from None
    if parts.scheme != "http" or not parts.hostname:
        raise error

    credentials = base64.b64encode(unquote(f"{parts.username}:{parts.password or ''}").encode()).decode()
    return Proxy(parts.hostname, port, {"Proxy-Authorization": f"Basic {credentials}"} if parts.username else {})


def _normalized(server: str) -> str:
    server = server.strip()
    if is_url(server):
        if not server.lower().startswith(("http://", "https://")):
            raise ConfigError(f"url: expected HOST:PORT or https://HOST:PORT, not {server!r}")
        return server.partition("#")[0].rstrip("/").removesuffix("/api/v1")

    host, colon, port = server.rpartition(":")
    if not colon or server.endswith("]"):
        return f"{server}:{DEFAULT_PORT}"
    if not (host and port.isdecimal() and int(port) < 1 << 16):
        raise ConfigError(f"url: expected HOST:PORT or https://HOST:PORT, not {server!r}")
    return server


def _read_toml(name: str) -> dict[str, Any]:
    base = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    path = (base if base.is_absolute() else Path(os.path.expanduser("~/.config"))) / "hodei" / name
    try:
        return dict(tomllib.loads(path.read_text("utf-8")))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from None


def _tls(ca: StrPath | None, identity: StrPath | None) -> ssl.SSLContext:
    directory = Path(identity).expanduser() if identity else None
    trusted = Path(ca).expanduser() if ca else directory and directory / "ca.pem"
    if not trusted:
        return ssl.create_default_context()

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # The cluster's CA may be an intermediate certificate. Accept it as a trust anchor without its root.
    tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        tls.load_verify_locations(trusted)
    except OSError as error:
        raise ConfigError(f"cannot read {trusted}: {error}") from None

    if directory:
        try:
            tls.load_cert_chain(directory / "cert.pem", directory / "key.pem")
        except OSError as error:
            raise ConfigError(f"cannot read cert.pem and key.pem in {directory}: {error}") from None
    return tls
