"""Resolves the option `send` into files, each with its name in the job's working directory."""

import os
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from ..api._bundles import Bundle
from ..api._options import Sendable
from . import _ignore, _links


def bundles(sources: list[Sendable]) -> list[Bundle]:
    """Returns a list with one bundle that contains the files in `sources`. If there are no sources, returns an empty list."""
    files = dict(chosen(sources, False, {}))

    # The job would run in an empty directory, and might succeed there.
    if all(path.is_dir() for path in files.values()):
        for root in (root for source in sources for _, root in roots(source, False)):
            if any(path.is_file() and ".git" not in path.relative_to(root).parts for path in root.rglob("*")):
                raise ValueError(f"send: all files of {root} are ignored; name the files, or list them in .hodeiignore after a `!`")

    return [Bundle(files.items())] if sources else []


def chosen(sources: list[Sendable], keep_packages: bool, entered: dict[str, _ignore.Rules]) -> list[tuple[str, Path]]:
    """Returns the files and directories to send, each with its name in the job's working directory.

    If `keep_packages` is set, a package directory arrives under its own name. Otherwise, only its contents arrive, as for any directory.
    """
    files = [file for source in sources for file in _files_of(source, keep_packages, entered)]

    first: dict[str, Path] = {}
    for name, path in files:
        if (other := first.setdefault(name, path)) != path and not (other.is_dir() and path.is_dir()):
            raise ValueError(f"send: {other} and {path} would both arrive as {name}; send a directory that contains both")

    _links.warn_of_dangling(first)
    return files


def roots(source: Sendable, keep_packages: bool) -> list[tuple[str, Path]]:
    """Returns the files and directories that one `send` entry refers to, each with its name in the working directory.

    An empty name means that the directory's contents go directly into the working directory.
    """
    if isinstance(source, ModuleType):
        top = __import__(source.__name__)
        file = getattr(top, "__file__", None)
        directories = [Path(place) for place in getattr(top, "__path__", []) if os.path.isdir(place)]
        if not (file or directories):
            raise ValueError(f"send: module {source.__name__} has no file")
        if directories:
            # A namespace package has no file, and may have several directories.
            return [(top.__name__, directory) for directory in (directories[:1] if file else directories)]
        given = Path(str(file))
        is_package = True
    else:
        given = Path(source).expanduser()
        is_package = keep_packages and given.resolve() != Path.cwd() and (given / "__init__.py").is_file()

    if not given.exists():
        raise FileNotFoundError(f"send: {given} does not exist")
    return [(Path(os.path.abspath(given)).name if is_package or not given.is_dir() else "", given)]


def _files_of(source: Sendable, keep_packages: bool, entered: dict[str, _ignore.Rules]) -> Iterator[tuple[str, Path]]:
    for name, given in roots(source, keep_packages):
        if (root := given.resolve()).is_dir():
            yield from ((Path(name, path.relative_to(root)).as_posix(), path) for path in _ignore.contents(root, entered))
        else:
            yield name, root
