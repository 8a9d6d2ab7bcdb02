"""The table that describes the client's code to workers, and the kinds of differences that workers report.

`send._modules` writes the table, and `_imports` reads it. The manifest of a map stores the table as JSON, so its format must stay
compatible between releases.
"""

import os
import sys
from enum import Enum, IntEnum
from typing import Any, NamedTuple

TABLE = ".hodei-call/modules"
# The placeholder for an extension module's digest. Extension modules are not compared, because a worker may have another build.
COMPILED = "compiled"


class State(IntEnum):
    """What the client knows of a module."""

    IMPORTED = 0
    # The file has changed since the import, and the imported source is unknown.
    EDITED = 1
    # The client has not imported the module, but would import it from this file.
    ON_DISK = 2
    # The client would import an installed package, but a sent file has the same name.
    SHADOWED = 3


class Module(NamedTuple):
    # The digests of the acceptable sources. A namespace package has none.
    digests: list[str]
    # The module's paths in the job's working directory. A path is listed even if an ignore rule kept the file from being sent.
    places: list[str]
    state: State


class Table(NamedTuple):
    # The directories to put at the start of `sys.path`.
    path: list[str]
    # The directories of `path` that are also added to PYTHONPATH, for subprocesses.
    inherited: list[str]
    modules: dict[str, Module]
    # The modules that the client has failed to import.
    failed: list[str]
    # The modules that `.hodeiignore` excludes.
    excluded: list[str]
    # For each module that lies in a sent directory but was not sent, the advice on how to send it.
    remedies: dict[str, str]
    # The versions of the client's installed packages.
    versions: dict[str, str]
    may_differ: list[str]

    def to_json(self) -> dict[str, Any]:
        return self._asdict() | {"modules": {name: [it.digests, it.places, int(it.state)] for name, it in self.modules.items()}}

    @staticmethod
    def from_json(fields: dict[str, Any]) -> "Table":
        return Table(
            path=fields.get("path", ["."]),
            inherited=fields.get("inherited", []),
            modules={name: Module(digests, places, State(state)) for name, (digests, places, state) in fields.get("modules", {}).items()},
            failed=fields.get("failed", []),
            excluded=fields.get("excluded", []),
            remedies=fields.get("remedies", {}),
            versions=fields.get("versions", {}),
            may_differ=fields.get("may_differ", []),
        )


class Kind(Enum):
    """The kind of a difference. In a result file, each difference is a line that starts with its kind's character."""

    MODULE = "-"
    VERSION = "@"


MESSAGES = {
    Kind.MODULE: "a call has gone on without your modules %s, so results may differ: pass them as send=, or name them in may_differ=",
    Kind.VERSION: "a worker has other versions, so results may differ: %s; pin yours with requirements=",
}


def digest(source: bytes) -> str:
    # Use zlib's checksums, because importing hashlib takes longer than a short call.
    import zlib

    source = source.replace(b"\r\n", b"\n")
    return f"{zlib.crc32(source):08x}{zlib.adler32(source):08x}"


def canonical(distribution: str) -> str:
    return distribution.lower().replace("_", "-").replace(".", "-")


def distributions(directory: str) -> dict[str, tuple[str, str]]:
    """Returns the version and the metadata directory of each package that is installed in a directory."""
    try:
        names = [name for name in os.listdir(directory) if name.endswith((".dist-info", ".egg-info"))]
    except OSError:
        return {}
    found = [(name.rpartition(".")[0].split("-"), os.path.join(directory, name)) for name in names]
    return {canonical(parts[0]): (parts[1], path) for parts, path in found if len(parts) > 1}


def installed_paths(metadata: str) -> str:
    """Returns the paths that a package has installed, as one string in which each path follows a newline."""
    for name, end in (("RECORD", "\n"), ("top_level.txt", "/\n")):
        try:
            with open(os.path.join(metadata, name), encoding="utf-8", errors="replace") as file:
                return "\n" + file.read().replace("\n", end)
        except OSError:
            continue
    return ""


def file_of(module: str) -> str:
    """Returns the `__file__` of an imported module, or "" if it has none."""
    try:
        # A normal attribute access would trigger the import of a lazy module.
        file = object.__getattribute__(sys.modules.get(module), "__dict__").get("__file__")
    except AttributeError:
        return ""
    return file if isinstance(file, str) else ""
