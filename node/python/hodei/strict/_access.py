"""On the worker: detects that a call has looked for a path or an environment variable that only the client has.

`Guard` watches the process in three ways. An audit hook sees the paths that are opened, listed or globbed. Wrappers see the calls of
`os.stat` and similar functions. A replacement for the dict behind `os.environ` sees lookups of unset variables. What native code and
subprocesses access is invisible, so only their arguments are checked.

If a call reads a file that has changed on the client, the read fails at once. Any other suspicious access is recorded as a `Doubt`, and is
evaluated after the call.
"""

import os
import sys
import zlib
from collections.abc import Callable
from enum import Enum
from fnmatch import fnmatchcase
from os import access
from types import FrameType
from typing import Any

from ._expected import Expected

# Accesses through these standard functions and modules are ignored. Either they cannot affect a result, or another event reports them.
INDIFFERENT = {"_fill_cache", "addsitedir", "makedirs", "realpath", "resolve", "rmtree", "glob", "rglob"}
INDIFFERENT |= {"linecache", "importlib.metadata", "logging.handlers"}
ENVIRON_READERS = {"os", "_collections_abc", "collections.abc", "getenv", "get", "__getitem__", "__contains__", "posixpath", "expandvars"}
# These packages scan every directory in `sys.path`, so their accesses are ignored.
PACKAGE_SCANNERS = {"importlib_metadata", "pkg_resources"}


class Doubt(Enum):
    """A kind of suspicious access. The value is the template of its message."""

    OUTSIDE = "a call has not found %s, which is outside of what send= names: run in a directory above both, and send that"
    EXCLUDED = "a call has looked for %s, which .hodeiignore excludes"
    LINK = "the links %s lead nowhere on a worker: send what they point to in their place, or use a path that workers have"
    VARIABLE = "a call has read variables that only your process has: %s. Pass those that it needs with env= or secrets="


def _exists(path: str) -> bool:
    try:
        return access(path, os.F_OK)
    except ValueError:
        return False


def _is_pattern(name: str) -> bool:
    return "*" in name or "?" in name or "[" in name


def _is_below(path: str, directory: str) -> bool:
    return (path + "/").startswith(directory + "/")


class Origin:
    """The code that is responsible for an access, which is the nearest caller outside the standard library.

    `via` has the names of the standard functions and modules through which that caller made the access.
    """

    def __init__(self, frame: FrameType) -> None:
        self.via: set[str] = set()
        while (module := str(frame.f_globals.get("__name__"))).partition(".")[0] in sys.stdlib_module_names and frame.f_back:
            self.via.update((module, frame.f_code.co_name))
            frame = frame.f_back

        self.is_package = "site-packages" in frame.f_code.co_filename or "dist-packages" in frame.f_code.co_filename
        self.is_indifferent = module.startswith("_hodei.") or bool(self.via & INDIFFERENT or PACKAGE_SCANNERS & {*module.split(".")})


class Stat:
    """Wraps `os.stat` or a similar function that raises no audit event.

    The wrapper is an object and not a function, because a function would become a method if it were stored in a class. The built-in that it
    replaces does not.
    """

    def __init__(self, name: str, guard: "Guard") -> None:
        self.__module__ = "os"
        self.__name__ = name
        self.__wrapped__ = getattr(os, name)
        self._guard = guard
        for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if self.__wrapped__ in functions:
                functions.add(self)

    def __reduce__(self) -> str:
        return self.__name__

    def __call__(self, path: object, *args: object, **kwargs: object) -> object:
        found = False
        try:
            found = self.__wrapped__(path, *args, **kwargs)
            return found
        finally:
            if not found and kwargs.get("dir_fd") is None and (frame := sys._getframe().f_back):
                self._guard.on_access(frame, path)


class Environ(dict[bytes, bytes]):
    """Replaces the dict behind `os.environ`, to report lookups of unset variables."""

    on_missing: Callable[[FrameType, bytes], None]

    def __missing__(self, name: bytes) -> bytes:
        Environ.on_missing(sys._getframe(1), name)
        raise KeyError(name)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class Guard:
    """Watches all later accesses of this process to paths and environment variables.

    `directory` is the job's working directory. If a call reads an outdated file, `refuse` is called with the path and an error message.
    """

    def __init__(self, directory: str, refuse: Callable[[str, str], None]) -> None:
        self._root = directory
        self._refuse = refuse
        self._above = os.path.dirname(os.path.dirname(directory)).rstrip("/") + "/"

        self._watch_environ()
        self.expect(Expected.from_json({}))
        self.begin_task()
        self._add_audit_hook()
        self._wrap_stat_functions()

    def _watch_environ(self) -> None:
        environ: Any = os.environ
        Environ.on_missing = self._on_unset
        environ._data = vars(os.environb)["_data"] = Environ(environ._data)

    def _add_audit_hook(self) -> None:
        handlers: dict[str, Callable[..., None]] = {
            "open": self._on_open,
            "import": lambda frame, _, file, *more: self._on_open(frame, file),
            **dict.fromkeys(("ctypes.dlopen", "sqlite3.connect"), self._on_open),
            **dict.fromkeys(("os.listdir", "os.scandir"), lambda frame, name: self.on_access(frame, "." if name is None else name)),
            "os.chdir": self.on_access,
            "glob.glob/2": self._on_glob,
            "pathlib.Path.glob": lambda frame, path, pattern: self._glob(frame, path, str(pattern)),
            "pathlib.Path.rglob": lambda frame, path, pattern: self._glob(frame, path, f"**/{pattern}"),
            "subprocess.Popen": lambda frame, _, words, cwd, env: self._on_program(frame, words, cwd),
            "os.system": lambda frame, command: self._on_program(frame, [command], None),
        }

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in handlers and (frame := sys._getframe().f_back):
                handlers[event](frame, *arguments)

        sys.addaudithook(audit)

    def _wrap_stat_functions(self) -> None:
        for name in ("stat", "lstat", "access"):
            setattr(os, name, Stat(name, self))
        # In Python 3.10, pathlib keeps its own reference to `os.stat`.
        if accessor := getattr(sys.modules.get("pathlib"), "_NormalAccessor", None):
            accessor.stat = os.stat

    def expect(self, expected: Expected) -> None:
        self._variables = set(expected.variables)
        self._excluded = [f"{self._root}/{place}" for place in expected.excluded]
        self._outdated = {f"{self._root}/{place}": text for place, text in expected.outdated.items()}
        self._broken = [(Doubt.LINK, place) for place in expected.links if not _exists(f"{self._root}/{place}")]

    def begin_task(self) -> None:
        self._doubts: set[tuple[Doubt, str]] = set()

    def doubts(self) -> list[tuple[Doubt, str]]:
        # If an excluded path exists by now, the call has created it. It is then an output, and not a missing input.
        found = [(doubt, name) for doubt, name in list(self._doubts) if not (doubt == Doubt.EXCLUDED and _exists(f"{self._root}/{name}"))]
        return sorted([*found, *self._broken], key=lambda it: (it[0].name, it[1]))

    def on_access(self, frame: FrameType, name: object, is_glob: bool = False) -> None:
        """Records a doubt if `.hodeiignore` excludes the path, or if the path is missing and lies just outside the job's directory."""
        path = _absolute(name)
        for excluded in self._excluded:
            is_listed = fnmatchcase(excluded, path) if is_glob else os.path.dirname(excluded) == path != self._root
            if (is_listed or _is_below(path, excluded)) and not _exists(excluded) and (is_glob or not Origin(frame).is_indifferent):
                self._doubts.add((Doubt.EXCLUDED, excluded[len(self._root) + 1 :]))

        if path.startswith(self._above) and not _is_below(path, self._root) and not _exists(path):
            origin = Origin(frame)
            if not (origin.is_package or origin.is_indifferent) or _is_pattern(path) or (is_glob and not origin.is_package):
                self._doubts.add((Doubt.OUTSIDE, os.path.relpath(path, self._root)))

    def _on_unset(self, frame: FrameType, name: bytes) -> None:
        if zlib.crc32(name) in self._variables:
            origin = Origin(frame)
            if not (origin.is_package or origin.is_indifferent) and origin.via <= ENVIRON_READERS:
                self._doubts.add((Doubt.VARIABLE, os.fsdecode(name)))

    def _on_open(self, frame: FrameType, name: object, _mode: object = None, flags: int = os.O_RDONLY) -> None:
        if not flags & os.O_CREAT:
            self.on_access(frame, name)
        if self._outdated and not flags & (os.O_TRUNC | os.O_EXCL | os.O_WRONLY):
            self._on_read(_absolute(name))

    def _on_read(self, path: str) -> None:
        if path in self._outdated:
            self._refuse(path, self._outdated[path])

    def _on_glob(self, frame: FrameType, name: Any, recursive: bool, root: object, dir_fd: object) -> None:
        if dir_fd is None:
            self._glob(frame, root or ".", os.fsdecode(name) if recursive else os.fsdecode(name).replace("**", "*"))

    def _glob(self, frame: FrameType, root: object, pattern: str) -> None:
        self.on_access(frame, os.path.join(_absolute(root), pattern), True)

    def _on_program(self, frame: FrameType, arguments: Any, cwd: object) -> None:
        """Treats the arguments of a subprocess that look like paths as accesses."""
        texts = [os.fsdecode(it) for it in arguments if isinstance(it, str | bytes | os.PathLike)]
        words = {*texts, *" ".join(texts).translate(dict.fromkeys(b"=<>|;&()'\"", " ")).split()}
        # Only a word with a slash or a dot counts as a path. Other words may be subcommands, as in `make build`.
        for word in (word for word in words if "/" in word or "." in word):
            path = _absolute(os.path.join(_absolute(cwd or "."), word))
            self._on_read(path)
            if word.startswith("../") or (self._excluded and _is_below(path, self._root)):
                self.on_access(frame, path, True)


def _absolute(name: object) -> str:
    """Returns the absolute path for an audit event's argument, or "" if the argument is not a path."""
    try:
        return os.path.abspath(os.fsdecode(name)) if isinstance(name, str | bytes | os.PathLike) and name else ""
    except (OSError, TypeError, ValueError):
        return ""
