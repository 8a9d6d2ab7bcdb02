"""Finds the client's code, and describes it in a `Table`.

The user's modules are those outside of Python and its installed packages, and those that were installed from a local directory. The
table has the ones that the client has imported, and the ones that it would import, because a function may import a module itself.
"""

import functools
import importlib.util
import itertools
import json
import os
import re
import sys
from collections import deque
from contextlib import suppress
from importlib import machinery
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit
from urllib.request import url2pathname

from ..api._bundles import Content
from ..worker import _table
from ..worker._table import COMPILED, Module, State, Table
from ._sent import Reason, Sent
from ._sources import current, equivalent_digests, file_digest, is_installed, recorder, source_digest

# Limits on the directory entries searched for modules that are not imported yet. A directory without `__init__.py` is often data.
MAX_PACKAGE_ENTRIES = 20_000
MAX_NAMESPACE_ENTRIES = 2_000
MAX_DIRECTORY_ENTRIES = 1_000
# The modules that workers do not compare: scripts are pickled by value, the runner brings its own, and builds generate `_version`.
UNCHECKED = re.compile(r"__main__|__mp_main__|(hodei|cloudpickle)(\..*)?|.*\._version")
EXTENSIONS = tuple(machinery.EXTENSION_SUFFIXES)
LOADERS = ((machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES), (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES))


class _Installed(NamedTuple):
    """The packages in a directory of `sys.path`."""

    versions: dict[str, str]
    # The top-level names of third-party packages in the user's own directories, as `pip install --target` leaves them.
    foreign: set[str]
    # The metadata directories of packages that were installed from a local directory, with their top-level names.
    local: dict[str, set[str]]


def _read_installed(directory: str) -> _Installed:
    found = _Installed({}, set(), {})
    for name, (version, metadata) in _table.distributions(directory).items():
        found.versions[name] = version
        if _is_local(metadata):
            found.local[metadata] = {name.replace("-", "_"), *_top_level_names(metadata)}
        elif not is_installed(directory):
            found.foreign.update(_top_level_names(metadata))
    return found


def _is_local(metadata: str) -> bool:
    with suppress(OSError, ValueError, KeyError):
        source = json.loads(Path(metadata, "direct_url.json").read_bytes())
        # Conda packages also name their build directory, but that directory does not exist on this machine.
        return "dir_info" in source and os.path.isdir(url2pathname(urlsplit(source["url"]).path))
    return False


def _top_level_names(metadata: str) -> set[str]:
    names = set(re.findall(r"\n(?!__)(\w+)(?:/|\.py,)", _table.installed_paths(metadata)))
    with suppress(OSError):
        names.update(Path(metadata, "top_level.txt").read_text("utf-8").split())
    return names


def _entries(directory: str, limit: int) -> list[str]:
    try:
        with os.scandir(directory) as found:
            return sorted(entry.name for entry in itertools.islice(found, limit))
    except OSError:
        return []


def may_be_module(entry: str) -> bool:
    return entry.partition(".")[0].isidentifier() and ("." not in entry or entry.endswith((".py", *EXTENSIONS)))


def _module_names(entries: list[str]) -> list[str]:
    return [name for entry in entries if may_be_module(entry) and (name := entry.partition(".")[0]) not in ("__init__", "__pycache__")]


def _candidates(directory: str) -> list[str]:
    return list(filter(may_be_module, _entries(directory, MAX_PACKAGE_ENTRIES)))


class Survey:
    """A snapshot of the user's modules. `table` fills it."""

    def __init__(self, sent: Sent) -> None:
        self._sent = sent
        self._path = list(dict.fromkeys(os.path.abspath(entry) for entry in sys.path if isinstance(entry, str)))
        self._installed = [found for entry in self._path if (found := current(_read_installed, entry))]
        self._local = {name for found in self._installed for names in found.local.values() for name in names}
        self._foreign = {name for found in self._installed for name in found.foreign}
        self._modules: dict[str, Module] = {}
        # The places of the modules that are not compared.
        self._unchecked: dict[str, list[str]] = {}
        # By module name, the source code that each imported module is running.
        self.sources: dict[str, Content] = {}
        # The files of the modules that the client would import, and the directories that were searched for them.
        self._files: list[str] = []
        self._searched = [entry for entry in self._path if not is_installed(entry)]
        # The directories still to search, each with its package's name and the state to give its modules.
        self._packages: deque[tuple[str, str, State]] = deque()
        self._namespaces: deque[tuple[str, str, State]] = deque()

    def fingerprint(self) -> list[object]:
        """Returns a value that changes when a change on disk would lead to a different table."""
        return [*map(file_digest, self._files), *(current(_candidates, directory) for directory in self._searched)]

    @functools.cached_property
    def directories(self) -> set[str]:
        files = (os.path.realpath(file) if os.path.islink(file) else file for file in self._files)
        return set(map(os.path.realpath, {*self._searched, *map(os.path.dirname, files)}))

    def _add_imported(self) -> None:
        """Adds the user's modules in `sys.modules`, and queues the directories of their packages for the search."""
        for name, module in list(sys.modules.items()):
            with suppress(AttributeError, KeyError):
                # A normal attribute access would trigger the import of a lazy module.
                namespace = object.__getattribute__(module, "__dict__")
                file = _table.file_of(name)
                spec = namespace["__spec__"]
                if (file and not self._is_own(name, file)) or spec.name != name:
                    continue

                if UNCHECKED.fullmatch(name):
                    self._unchecked[name] = self._sent.places(file) if file else []
                    continue

                directories = [place for place in namespace.get("__path__", ()) if self._is_own(name, place)]
                if file.endswith(".py"):
                    self._add_source(name, file)
                elif file.endswith(EXTENSIONS):
                    self._modules[name] = Module([COMPILED], [], State.IMPORTED)
                elif directories and not file:
                    self._modules[name] = Module([], [place for path in directories for place in self._sent.places(path)], State.IMPORTED)
                self._packages.extend((name, directory, State.ON_DISK) for directory in directories)

    def _add_source(self, name: str, file: str) -> None:
        places = self._sent.places(file)
        if source := recorder.running(name, file):
            is_sent = any(place in self._sent.files for place in places)
            others = [] if is_sent else equivalent_digests(name, file, source)
            self._modules[name] = Module([source_digest(source.data), *others], places, State.IMPORTED)
            self.sources[name] = source
        elif os.path.exists(file):
            self._modules[name] = Module(["unknown"], places, State.EDITED)

    def table(self, may_differ: list[str]) -> Table:
        """Runs the survey, and returns its result."""
        own = list(self._searched)
        self._add_imported()
        self._add_top_level(own)
        self._search(self._packages, MAX_PACKAGE_ENTRIES)
        self._search(self._namespaces, MAX_NAMESPACE_ENTRIES)
        self._search(self._packages, MAX_NAMESPACE_ENTRIES)

        # Keep a namespace package only if it contains a module.
        parents = {name[:at] for name, entry in self._modules.items() if entry.digests for at, mark in enumerate(name) if mark == "."}
        modules = {name: entry for name, entry in sorted(self._modules.items()) if entry.digests or name in parents}
        places = self._unchecked | {name: entry.places for name, entry in modules.items()}
        remedies = {name: remedy for name in sorted(places) for place in places[name] if (remedy := self._sent.remedy(place))}

        return Table(
            path=list(dict.fromkeys([*(place for entry in own for place in self._sent.places(entry)), "."])),
            inherited=list(dict.fromkeys(place for entry in self._inherited(own) for place in self._sent.places(entry))),
            modules=modules,
            failed=sorted(name for name in self._modules if name in recorder.tried and name not in sys.modules),
            excluded=[name for name in remedies if name in modules and Reason.EXCLUDED in map(self._sent.why_unsent, places[name])],
            remedies=remedies,
            versions=dict(sorted({name: it for found in self._installed[::-1] for name, it in found.versions.items()}.items())),
            may_differ=may_differ,
        )

    def _inherited(self, own: list[str]) -> list[str]:
        """Returns the directories in `own` that a new Python process would also search: those of PYTHONPATH and of editable installs."""
        named = os.environ.get("PYTHONPATH", "").split(os.pathsep)
        path_files = (file for entry in self._path if is_installed(entry) for file in Path(entry).glob("*.pth"))
        for file in path_files:
            with suppress(OSError):
                named += [os.path.join(file.parent, line) for line in os.fsdecode(file.read_bytes()).splitlines()]

        found = {os.path.abspath(entry) for entry in named if entry}
        return [entry for entry in own if entry in found or any(os.path.isdir(os.path.join(entry, name)) for name in self._local)]

    def _is_own(self, name: str, path: str) -> bool:
        top = name.partition(".")[0]
        return top in self._local or not (is_installed(path) or top in self._foreign)

    def _add_top_level(self, own: list[str]) -> None:
        """Adds the top-level modules that the client could import, and the installed ones that a sent file would shadow."""
        names = {directory: _module_names(_entries(directory, MAX_PACKAGE_ENTRIES)) for directory in own}
        arriving = {name for directory in own if self._sent.places(directory) for name in names[directory]}
        for name, root in self._sent.roots:
            arriving.update(_module_names([name] if name else _entries(root, MAX_PACKAGE_ENTRIES)))

        candidates = arriving.union(self._local, *names.values()) - self._modules.keys() - set(sys.builtin_module_names)
        for name in sorted(candidates):
            spec = None
            with suppress(Exception):
                # Editable installs have their own finders, which `PathFinder` does not consult.
                needs_all_finders = name in self._local or name in sys.modules
                spec = importlib.util.find_spec(name) if needs_all_finders else machinery.PathFinder.find_spec(name)

            if spec and spec.name == name and self._is_own(name, spec.origin or next(iter(spec.submodule_search_locations or []), "")):
                self._add(spec, State.ON_DISK)
            elif spec and spec.origin and name in arriving:
                self._add(spec, State.SHADOWED)

    def _add(self, spec: ModuleSpec, state: State) -> None:
        """Adds a module that the client has not imported, and queues its directories if it is a package."""
        if UNCHECKED.fullmatch(spec.name):
            self._unchecked[spec.name] = self._sent.places(spec.origin) if spec.origin else []
            return

        directories = list(spec.submodule_search_locations or [])
        if not spec.origin:
            # A namespace package has no file, and may have several directories.
            entry = self._modules.setdefault(spec.name, Module([], [], state))
            for path in directories:
                for place in self._sent.places(path):
                    if not entry.digests and place not in entry.places:
                        entry.places.append(place)
                if state == State.SHADOWED or self._is_own(spec.name, path):
                    self._namespaces.append((spec.name, path, state))
        elif spec.origin.endswith(".py") and (found := file_digest(spec.origin)):
            self._modules[spec.name] = Module([found], [] if state == State.SHADOWED else self._sent.places(spec.origin), state)
            if state == State.ON_DISK:
                self._files.append(spec.origin)
            self._packages.extend((spec.name, directory, state) for directory in directories)
        elif spec.origin.endswith(EXTENSIONS) and state == State.ON_DISK:
            self._modules[spec.name] = Module([COMPILED], [], state)

    def _search(self, queue: deque[tuple[str, str, State]], budget: int) -> None:
        """Adds the modules in the queued directories, until `budget` directory entries have been examined."""
        while queue and budget > 0:
            package, directory, state = queue.popleft()
            entries = _entries(directory, MAX_DIRECTORY_ENTRIES)
            budget -= len(entries) + 1
            if len(entries) == MAX_DIRECTORY_ENTRIES:
                continue

            self._searched.append(directory)
            finder = machinery.FileFinder(directory, *LOADERS)
            for name in (f"{package}.{name}" for name in _module_names(entries)):
                # A name that is already known is added again only if it is a namespace package, which may have further directories.
                digests, _, known = self._modules.get(name, Module([], [], state))
                if not digests and known == state and (spec := finder.find_spec(name)):
                    self._add(spec, state)

    def metadata(self) -> dict[str, str]:
        """Returns the files that let `importlib.metadata` find the locally installed packages whose modules are sent."""
        files = {}
        sent = {name.partition(".")[0] for name, entry in self._modules.items() if entry.places}
        directories = (metadata for found in self._installed for metadata, names in found.local.items() if names & sent)
        for metadata in directories:
            for path in (Path(metadata, name) for name in ("METADATA", "entry_points.txt")):
                with suppress(OSError):
                    files[f"{path.parent.name}/{path.name}"] = path.read_text("utf-8", "replace")
        return files
