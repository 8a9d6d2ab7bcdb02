"""On the client: finds the files in the sent directories that workers lack or have in an older version."""

import functools
import os
import re
import stat
from contextlib import suppress
from pathlib import Path

from ..send._ignore import OWN_FILE, Rules
from ..send._sent import Sent
from ..send._sources import file_digest

# Matches the places of files that caches and editors leave behind. The place of a directory ends with a slash.
SCRATCH_FILES = re.compile(
    r"(^|/)(__pycache__/|\.(git|\w*cache|idea|vscode|ipynb_checkpoints|hypothesis|[tn]ox|DS_Store|coverage)(/|$)|\.?#)|(\.pyc|\.sw[opx]|~)$"
)
# Matches build artifacts. It is no error if they are not sent. If they are sent, they are checked for changes like other files.
BUILD_ARTIFACTS = re.compile(r"^htmlcov/|(^|/)(node_modules/|\.eggs/|_version\.py$)|\.egg-info/|\.o$")
# A directory that contains one of these is a virtual environment.
VENV_MARKERS = ("pyvenv.cfg", "conda-meta")
# Workers are told of at most this many excluded places, and at most this many links.
MAX_LISTED = 200
# A file up to this size is compared by content, a larger one by size and modification time.
MAX_READ_BYTES = 128 << 10


class Files:
    def __init__(self, sent: Sent) -> None:
        self._sent = sent
        self.directories = {*sent.rules, *(str(path.parent) for path in sent.files.values())}
        # The places that `.hodeiignore` excludes on purpose.
        self.excluded: list[str] = []
        # The places that workers lack because Git ignores them or because they are new. For a directory, its contents are not listed.
        self.unsent_places: set[str] = set()
        # The places of the sent files that were edited or removed.
        self.outdated: set[str] = set()
        # The paths that are known to be sent or harmless, and are not examined again.
        self._settled: set[str] = set()
        self._look_for_unsent(None)

    def links(self) -> list[str]:
        """Returns the places of the sent links whose targets exist on the client."""
        return sorted(place for place, path in self._sent.files.items() if os.path.islink(path) and os.path.exists(path))[:MAX_LISTED]

    def rebuilt_libraries(self) -> list[str]:
        """Returns the places of the sent shared libraries that were replaced after this process loaded them. This works only on Linux."""
        with suppress(OSError):
            paths = re.findall(rb"(?m)^\S+ ..x. [^/\n]*(/.*) \(deleted\)$", Path("/proc/self/maps").read_bytes())
            return [place for path in paths for place in self._sent.places(os.fsdecode(path)) if place in self._sent.files]
        return []

    @functools.cached_property
    def _versions(self) -> dict[str, object]:
        return {str(path): _version(str(path)) for place, path in self._sent.files.items() if not SCRATCH_FILES.search(place)}

    def compare(self, paths: set[str] | None) -> None:
        """Updates `outdated` and `unsent_places` for these paths. If `paths` is None, examines all paths.

        The first call records the versions of the files, so it must come before the files are packed.
        """
        for path in self._versions if paths is None else paths & self._versions.keys():
            # If the whole root has vanished, do not count that as a change. It may be a temporary directory that was deleted after packing.
            roots = (root for _, root in self._sent.roots if (path + os.sep).startswith(root + os.sep))
            if _version(path) != self._versions[path] and any(map(os.path.exists, roots)):
                self.outdated.update(self._sent.places(path))
            elif self.outdated:
                self.outdated.difference_update(self._sent.places(path))
        self._look_for_unsent(paths)

    def _look_for_unsent(self, paths: set[str] | None) -> None:
        if paths is None:
            self.unsent_places = set()
            paths = {path for directory in self._sent.rules for path in _entries(directory)}

        for path in sorted(paths - self._settled):
            if not (rules := self._sent.rules.get(os.path.dirname(path))):
                continue
            places = [place for place in self._sent.places(path) if place not in self._sent.files]
            if not os.path.lexists(path):
                self.unsent_places.difference_update(places)
            elif places and self._needs_decision(path, places, rules):
                self.unsent_places.update(places)
            else:
                self._settled.add(path)

    def _needs_decision(self, path: str, places: list[str], rules: Rules) -> bool:
        """Returns whether the user must decide about an unsent entry, by either sending or excluding it."""
        is_directory = os.path.isdir(path)
        place = places[0] + "/" * is_directory
        is_marked = any(os.path.exists(os.path.join(it, marker)) for it in (path, os.path.dirname(path)) for marker in VENV_MARKERS)
        if is_marked or SCRATCH_FILES.search(place) or BUILD_ARTIFACTS.search(place):
            return False

        if rules.excludes(Path(path), is_directory and not os.path.islink(path)):
            if len(self.excluded) < MAX_LISTED:
                self.excluded += places
            return False
        return os.path.basename(path) not in (".gitignore", OWN_FILE)


def _entries(directory: str) -> list[str]:
    with suppress(OSError):
        return [os.path.join(directory, name) for name in os.listdir(directory)]
    return []


def _version(path: str) -> object:
    with suppress(OSError):
        found = os.lstat(path)
        if not stat.S_ISREG(found.st_mode):
            return os.readlink(path) if stat.S_ISLNK(found.st_mode) else stat.S_IFMT(found.st_mode)
        return found.st_size, file_digest(path) if found.st_size <= MAX_READ_BYTES else found.st_mtime_ns
    return None
