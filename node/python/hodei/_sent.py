"""What `send` gives to calls, and how the client's files differ from that. The kind of a file does not matter.

Each place that differs gets a mark for `_access`. An entry of a sent directory that was not sent is ignored by Git if it is there from
the start, and else it is new. What is below it is listed, too, as far as the limits allow. A wildcard stands for the rest.
"""

import functools
import itertools
import os
import posixpath
import re
import stat
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from . import _files, _ignore
from ._access import DIRECTORY, EDITED, FILE, REBUILT, REMOVED, SENT, fingerprint, is_log, is_setting
from ._files import Bundle
from ._options import Sendable
from ._sources import current, file_digest

# The places of what caches and editors leave. A directory ends with a slash.
LITTER = re.compile(
    r"(^|/)(__pycache__/|\.(git|\w*cache|idea|vscode|ipynb_checkpoints|hypothesis|[tn]ox|DS_Store|coverage)(/|$)|\.?#)|(\.pyc|\.sw[opx]|~)$"
)
# What builds leave counts only if it is sent.
BUILT = re.compile(r"^htmlcov/|(^|/)(node_modules/|\.eggs/|_version\.py$)|\.egg-info/|\.o$")
# The files by which virtual environments are known.
MARKERS = ("pyvenv.cfg", "conda-meta")
# Larger files are compared by size and time.
MAX_READ_BYTES = 128 << 10
# So many unsent entries are named in one directory, and in all unsent directories together.
MAX_ENTRIES = 200
MAX_INNER_ENTRIES = 600


class Sent:
    """The client's files, and their places in the working directory."""

    def __init__(self, sources: list[Sendable]) -> None:
        roots = [root for source in sources for root in _files.roots(source, keep_packages=True)]
        self.roots = list(dict.fromkeys((name, spell(path)) for name, path in roots for spell in (os.path.abspath, os.path.realpath)))
        self._rules: dict[str, _ignore.Rules] = {}
        self._files = dict(chosen := _files.chosen(sources, True, self._rules))
        # The paths that need no mark. With several sources, a file may have arrived at only one of its places.
        self._settled = {str(path) for _, path in chosen} if len(sources) == 1 else set()
        # By directory and name, the marks of what was not sent.
        self._unsent: dict[str, dict[str, int]] = {}
        # The unsent directories whose entries are named, with the rules of the sent one above.
        self._inner: dict[str, _ignore.Rules] = {}
        self._budget = MAX_INNER_ENTRIES
        # What `.hodeiignore` names.
        self._excluded: list[str] = []
        # By path, the marks of the sent files that were edited or removed.
        self._outdated: dict[str, int] = {}
        self._places = functools.cache(self.places)
        self._look_for_unsent(None)
        self._rebuilt = {place: REBUILT for path in (_replaced_libraries() if roots else ()) for place in self.places(path)}
        self._marks: dict[str, int] | None = None

    @property
    def is_partial(self) -> bool:
        """Whether a relative path may mean another file on a worker, because its working directory is no copy of this one."""
        with suppress(OSError):
            return "." not in self.places(os.getcwd())
        return True

    def excluded(self) -> list[str]:
        return sorted(self._excluded)

    def links(self) -> list[str]:
        """The sent links that lead somewhere."""
        return sorted(place for place, path in self._files.items() if os.path.islink(path) and os.path.exists(path))[:MAX_ENTRIES]

    def bundles(self) -> list[Bundle]:
        return [Bundle(self._files.items())] if self.roots else []

    @functools.cached_property
    def _versions(self) -> dict[str, object]:
        return {str(path): _version(str(path)) for place, path in self._files.items() if not LITTER.search(place)}

    @functools.cached_property
    def _sent_directories(self) -> set[str]:
        return {*self._rules, *(str(path.parent) for path in self._files.values())}

    @property
    def directories(self) -> set[str]:
        return self._sent_directories | self._inner.keys()

    @property
    def marks(self) -> dict[str, int]:
        """By place. It stays the same object until a mark changes."""
        if self._marks is None:
            self._marks = {place: mark for place, mark in self._rebuilt.items() if place in self._files}
            for directory, entries in self._unsent.items():
                for parent in self._places(directory) if entries else ():
                    named = ((name if parent == "." else f"{parent}/{name}", mark) for name, mark in entries.items())
                    self._marks.update((place, mark) for place, mark in named if mark == SENT or place not in self._files)
            self._marks.update((place, mark) for path, mark in self._outdated.items() for place in self._places(path))
        return self._marks

    def compare(self, paths: set[str] | None) -> list[str]:
        """Looks at these paths or at all, and returns the new `directories`. The first call must precede the packing."""
        for path in self._versions if paths is None else paths & self._versions.keys():
            # A temporary directory need not outlive its packing.
            roots = (root for _, root in self.roots if (path + os.sep).startswith(root + os.sep))
            is_same = (version := _version(path)) == self._versions[path] or not any(map(os.path.exists, roots))
            self._set(self._outdated, path, None if is_same else REMOVED if version is None else EDITED)
        return self._look_for_unsent(paths)

    def _set(self, marks: dict[str, int], key: str, mark: int | None) -> None:
        if marks.get(key) != mark:
            self._marks = None
            if mark is None:
                del marks[key]
            else:
                marks[key] = mark

    def _look_for_unsent(self, paths: Iterable[str] | None) -> list[str]:
        """Breadth first, so that a large tree does not use up the limit. Returns the directories that it has entered."""
        if paths is None:
            paths = [path for directory in (*self._rules, *self._inner) for path in self._entries(directory)]
        queue, entered = deque(paths), []
        while queue:
            path = queue.popleft()
            rules = self._rules.get(parent := os.path.dirname(path)) or self._inner.get(parent)
            if rules and path not in self._settled and self._look_at(path, rules) and self._is_unvisited(path):
                self._inner[path] = rules
                if os.path.islink(path) or self._budget <= 0 or len(inner := self._entries(path)) > MAX_ENTRIES:
                    self._summarize(path)
                else:
                    queue += inner
                    entered.append(path)
        return entered

    def _is_unvisited(self, directory: str) -> bool:
        return not (directory in self._rules or directory in self._inner or directory in self._unsent)

    def _entries(self, directory: str) -> list[str]:
        """The paths that a directory has or had."""
        names = {name for name in self._unsent.get(directory, ()) if not name.startswith("*")}
        with suppress(OSError), os.scandir(directory) as found:
            names.update(entry.name for entry in itertools.islice(found, None if directory in self._rules else MAX_ENTRIES + 1))
        return [os.path.join(directory, name) for name in sorted(names)]

    def _look_at(self, path: str, rules: _ignore.Rules) -> bool:
        """Returns whether it is an unsent directory."""
        parent, name = os.path.split(path)
        entries = self._unsent.setdefault(parent, {})
        if "*" in entries or "*" + os.path.splitext(name)[1] in entries:
            return False
        if not os.path.lexists(path):
            if entries.get(name) == DIRECTORY:
                for directory in [it for it in self._unsent.keys() | self._inner.keys() if (it + os.sep).startswith(path + os.sep)]:
                    self._unsent.pop(directory, None)
                    self._inner.pop(directory, None)
            self._budget += name in entries and parent in self._inner
            self._set(entries, name, None)
            return False
        is_directory = os.path.isdir(path)
        if name not in entries:
            if self._needs_no_mark(path, is_directory, rules):
                self._settled.add(path)
                return False
            self._budget -= parent in self._inner
        # A log changes all the time, and settings are secret.
        sampled = None if is_log(name) or is_setting(name) or not os.path.isfile(path) else current(fingerprint, path)
        self._set(entries, name, DIRECTORY if is_directory else FILE if sampled is None else sampled)
        if len(entries) > MAX_ENTRIES or (self._budget < 0 and parent in self._inner):
            self._summarize(parent)
        return is_directory and name in entries

    def _needs_no_mark(self, path: str, is_directory: bool, rules: _ignore.Rules) -> bool:
        """For what was sent, for litter, and for what `.hodeiignore` names."""
        places = self.places(path)
        if all(place in self._files for place in places):
            return True
        place = places[0] + "/" * is_directory
        is_marked = any(os.path.exists(os.path.join(it, marker)) for it in (path, os.path.dirname(path)) for marker in MARKERS)
        is_excluded = rules.excludes(Path(path), is_directory and not os.path.islink(path))
        is_litter = bool(is_marked or LITTER.search(place) or BUILT.search(place))
        self._excluded += places if is_excluded and not is_litter and len(self._excluded) < MAX_ENTRIES else []
        return is_litter or bool(is_excluded)

    def _summarize(self, directory: str) -> None:
        """Puts a wildcard in place of the files of the most common kind, or of all entries."""
        entries, self._marks = self._unsent.setdefault(directory, {}), None
        kinds = {name: os.path.splitext(name)[1] for name, mark in entries.items() if mark != DIRECTORY}
        kind, count = (Counter(kinds.values()).most_common(1) or [("", 0)])[0]
        if kind and count > MAX_ENTRIES // 2 and directory in self._rules:
            for name in (name for name in kinds if kinds[name] == kind):
                del entries[name]
            entries["*" + kind] = FILE
            return
        entries.clear()
        entries.update({os.path.basename(it): SENT for it in self._rules if os.path.dirname(it) == directory}, **{"*": FILE})
        if os.path.exists(os.path.join(directory, "__init__.py")):
            entries["__init__.py"] = FILE
        self._inner.pop(directory, None)

    def places(self, path: str) -> list[str]:
        """Rules for ignoring files may leave any of them empty."""
        for spell in (os.path.abspath, os.path.realpath) if self.roots else ():
            full = spell(path)
            within = [(name, full[len(root) + 1 :]) for name, root in self.roots if (full + os.sep).startswith(root + os.sep)]
            if within:
                return list(dict.fromkeys(Path(name, rest).as_posix() for name, rest in within))
        return []

    def origin(self, place: str) -> Path | None:
        """The file that arrives at a place."""
        found = (Path(root, os.path.relpath(place, name or ".")) for name, root in self.roots if Path(place).is_relative_to(name))
        return next((path for path in found if path.is_file()), None)


def lacking(marks: dict[str, int]) -> list[str]:
    """The outermost places that workers lack, but for the files with the rules."""
    places = (place for place, mark in marks.items() if mark >= DIRECTORY and marks.get(posixpath.dirname(place)) != DIRECTORY)
    return sorted(it for it in places if posixpath.basename(it) not in (".gitignore", _ignore.OWN_FILE))


def _replaced_libraries() -> list[str]:
    """The paths of compiled code that this process has loaded, and that have another file by now. Only Linux tells."""
    with suppress(OSError):
        return [os.fsdecode(it) for it in re.findall(rb"(?m)^\S+ ..x. [^/\n]*(/.*) \(deleted\)$", Path("/proc/self/maps").read_bytes())]
    return []


def _version(path: str) -> object:
    with suppress(OSError):
        found = os.lstat(path)
        if not stat.S_ISREG(found.st_mode):
            return os.readlink(path) if stat.S_ISLNK(found.st_mode) else stat.S_IFMT(found.st_mode)
        return found.st_size, file_digest(path) if found.st_size <= MAX_READ_BYTES else found.st_mtime_ns
    return None
