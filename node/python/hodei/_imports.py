"""On the worker: imports the user's modules from where the client did, and notices other code.

`_modules` describes the client's code in a table. `Imports` is the first finder of the process, and compares each module of the table
before it runs. Installed packages are compared by version, after the call. If files differ from the client's, `_access` watches
their use. This module travels with the runner, and needs only the standard library.
"""

import marshal
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import FrameType, ModuleType
    from typing import Any, NoReturn

    from ._access import Guard
    from ._state import State

TABLE = ".hodei-call/modules"
# What `_access` and `_state` know of the client, and the marks' changes under an executor. A new table would end warm processes.
UNSENT = ".hodei-call/unsent"
CHANGES = ".hodei-call/changes"
# In place of a digest: a worker may have another build of a compiled module.
COMPILED = "compiled"
MAX_DOUBTS = 20

# What the client knows of a module. It has imported the module:
IMPORTED = 0
# The same, and the file has changed since.
EDITED = 1
# It would import this file.
ON_DISK = 2
# It would import this file of a package, and a sent file has the package's name.
SHADOWED = 3

ADVICE = {
    EDITED: "the file was edited after the client imported it, so reload the module or restart the client",
    SHADOWED: "a sent file hides the package of that name",
}
SEND_ADVICE = "send the client's copy with send=; an executor, and a retry without a new function, keep the files that they started with"
MISSING = "the worker has no module named {!r}, which the client has: pass it as send=, and check that no ignore file excludes it"
OPTIONAL = ". If calls work without it, name it in may_differ="
# By the first character of a line of `Imports.differences`.
DIFFERENCES = {
    "?": "a call has looked for the unsent %s, so results may differ. List each in .hodeiignore, after a `!` if calls need it",
    "^": "a call has not found %s, which is outside of what send= names: run in a directory above both, and send that",
    "!": "a call has looked for %s, which .hodeiignore excludes",
    "~": "the links %s lead nowhere on a worker: send what they point to in their place, or use a path that workers have",
    "-": "a call has gone on without your modules %s, so results may differ: pass them as send=, or name them in may_differ=",
    "$": "a call has read variables that only your process has: %s. Pass those that it needs with env= or secrets=",
    "=": "workers import modules anew, and have other values than you for %s: pass those that matter as arguments",
    "@": "a worker has other versions, so results may differ: %s; pin yours with requirements=",
}


def digest(source: bytes) -> str:
    # Importing hashlib takes longer than a short call.
    import zlib

    source = source.replace(b"\r\n", b"\n")
    return f"{zlib.crc32(source):08x}{zlib.adler32(source):08x}"


def canonical(distribution: str) -> str:
    return distribution.lower().replace("_", "-").replace(".", "-")


def distributions(directory: str) -> "dict[str, tuple[str, str]]":
    """The version and the metadata directory of each package that is installed in a directory."""
    try:
        names = [name for name in os.listdir(directory) if name.endswith((".dist-info", ".egg-info"))]
    except OSError:
        return {}
    found = [(name.rpartition(".")[0].split("-"), os.path.join(directory, name)) for name in names]
    return {canonical(parts[0]): (parts[1], path) for parts, path in found if len(parts) > 1}


def installed_paths(metadata: str) -> str:
    """What a package has installed. Each path follows a line break."""
    for name, end in (("RECORD", "\n"), ("top_level.txt", "/\n")):
        try:
            with open(os.path.join(metadata, name), encoding="utf-8", errors="replace") as file:
                return "\n" + file.read().replace("\n", end)
        except OSError:
            continue
    return ""


class Refusal:
    """The loader of a module that is not the client's."""

    def __init__(self, imports: "Imports", text: str, is_local: bool) -> None:
        self._imports, self._failure = imports, (text, is_local)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: "ModuleType") -> "NoReturn":
        self._imports.refuse_call(*self._failure)


class Imports:
    """Extends `sys.path`, and checks all imports from now on. `directory` has the job's inputs."""

    def __init__(self, directory: str) -> None:
        self._refused: tuple[str, bool] | None = None
        # The client's modules that were asked for and not found.
        self.missing: set[str] = set()
        with open(os.path.join(directory, TABLE), "rb") as file:
            table = marshal.loads(file.read())
        self._directory = directory
        # By the file system's clock: the runner has created its result file there.
        self._started = os.stat(os.path.join(directory, os.path.dirname(TABLE))).st_ctime_ns
        # For each name: the digests of the right source, where it was sent to, and its state. A namespace package has no digest.
        self._modules: dict[str, tuple[list[str], list[str], int]] = table["modules"]
        self._versions: dict[str, str] = table["versions"]
        self._failed: list[str] = table["failed"]
        self._is_strict: bool = table["strict"]
        self._may_differ: list[str] = table["may_differ"]
        if self._may_differ:
            # Not during another import, and only if needed: it takes longer than a short call.
            self._matches = __import__("fnmatch").fnmatchcase
        self.is_partial: bool = table["partial"]
        self._state: State = __import__("_hodei_state").State(table.get("whole", False))
        self._guard: Guard | None = None
        self._marks = [b"", b""]
        self._excluded: list[str] = []
        self._refusal: str | None = None
        self._worker_path = list(sys.path)
        sys.path[:0] = [os.path.normpath(os.path.join(directory, entry)) for entry in table["path"]]
        if inherited := [os.path.normpath(os.path.join(directory, entry)) for entry in table["inherited"]]:
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*inherited, os.environ.get("PYTHONPATH")]))
        self._first_path = set(sys.path)
        self._new: list[str] = []
        self._installed: dict[str, dict[str, tuple[str, str]]] = {}
        # By a sign and a name, how to show it. They last as long as the process.
        self._differences: dict[str, str] = {}
        sys.meta_path.insert(0, self)

    def begin_task(self) -> None:
        if (marks := [_content(os.path.join(self._directory, name)) for name in (UNSENT, CHANGES)]) != self._marks:
            known: Any = marshal.loads(marks[0]) if marks[0] else (None, {}, {})
            self._marks, (unsent, checksums, client) = marks, known
            self._state.unchecked.update(name for name, it in checksums.items() if it != self._state.checksums.get(name))
            self._state.checksums = checksums
            # Without `strict`, a file in `.hodeiignore` is meant to be absent.
            self._excluded = [] if self._is_strict else client.pop("excluded", [])
            if unsent is not None or self._guard:
                self._guard = self._guard or __import__("_hodei_access").Guard(self._directory, self)
                self._guard.update(unsent or {}, marshal.loads(marks[1]) if marks[1] else {}, client)
        if self._guard:
            self._guard.begin_task()

    def refuse_item(self, text: str) -> "NoReturn":
        self._refusal = text
        raise RuntimeError(text)

    def refusal(self, lacks_file: bool = False) -> "str | None":
        """Why the outcome of what has run since the last time does not count. Other items may not be affected."""
        refusal, self._refusal = self._refusal, None
        noted = self._guard.refusal(lacks_file) if self._guard else None
        return refusal or noted

    def strict_refusal(self) -> "str | None":
        """What would otherwise be a warning."""
        if not (self._is_strict and (found := self._unexpected())):
            return None
        shown = ((text, [it for key, it in found.items() if key[0] == sign]) for sign, text in DIFFERENCES.items())
        lines = [text % ", ".join(names) for text, names in shown if names]
        return "\n".join([*lines, f"strict=True refuses this. If it is harmless, add {[key[1:] for key in found]} to may_differ="])

    def refuse_call(self, text: str, is_local: bool) -> "NoReturn":
        self._refused = text, is_local
        # An ImportError or an OSError would select the caller's fallback.
        raise RuntimeError(text)

    def failure(self, cannot_load: bool) -> "tuple[str, bool] | None":
        """Why no outcome counts, even if the call has caught the error, and whether another worker may do better."""
        if self.missing and not self._refused and (cannot_load or self._is_strict):
            return MISSING.format(min(self.missing)) + ("" if cannot_load else OPTIONAL), True
        # Programs of 0.4.0 rely on optional imports, such as that of local settings.
        self._differences.update((f"-{name}", name) for name in self.missing)
        return self._refused

    def find_spec(self, name: str, path: "Sequence[str] | None" = None, target: "ModuleType | None" = None) -> "ModuleSpec | None":
        self._new.append(name)
        if self._guard and (path is None or name not in self._modules):
            for entry in [entry for entry in sys.path if entry not in self._first_path] if path is None else path:
                self._guard.on_import(entry, name.rpartition(".")[2])
        if name not in self._modules:
            return None
        _, sent, state = self._modules[name]
        if state == ON_DISK and not sent and path is None and self._is_wanted_by_worker(name):
            self._forget(name)
            return None
        if spec := self._find(name, path, target):
            # The call may have extended `sys.path` after a first try.
            self.missing.discard(name)
            if (state == IMPORTED or name in self._state.checksums) and isinstance(spec.loader, SourceFileLoader):
                self._load_with_state(spec.loader, name)
        elif state in (IMPORTED, EDITED) or sent or (state == ON_DISK and not self._has_failed_on_client(name)):
            is_excluded = any((place + "/").startswith(it + "/") for place in sent for it in self._excluded)
            if not (is_excluded or self._is_declared(name)):
                self.missing.add(name)
        return spec

    def _load_with_state(self, loader: "Any", name: str) -> None:
        def exec_module(module: "ModuleType") -> None:
            del loader.exec_module
            loader.exec_module(module)
            self._state.note_import(name)

        loader.exec_module = exec_module

    def _has_failed_on_client(self, name: str) -> bool:
        """For a module that the client has not imported. It has tried to, if it has run the module that asks for it."""
        frame: FrameType | None = sys._getframe()
        while frame and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        importer = self._modules.get(frame.f_globals.get("__name__", "")) if frame else None
        return name in self._failed or bool(importer and importer[2] in (IMPORTED, EDITED))

    def _is_wanted_by_worker(self, name: str) -> bool:
        """Whether the import statement is in a module that is not the user's, and so means no file of the client."""
        frame = sys._getframe(2)
        while frame.f_back and frame.f_code.co_filename.startswith("<frozen importlib"):
            frame = frame.f_back
        importer = frame.f_globals.get("__name__", "")
        is_named = any(word.partition(".")[0] == name for word in frame.f_code.co_names)
        return is_named and importer not in self._modules and bool(file_of(importer))

    def is_generated(self, file: str) -> bool:
        """Whether a call has written the file. Inputs keep the client's mtime, and a warm process gets the table anew after them."""
        if not (os.path.abspath(file).startswith(self._directory + os.sep) and os.path.exists(file)):
            return False
        return os.stat(file).st_ctime_ns >= max(self._started, os.stat(os.path.join(self._directory, TABLE)).st_ctime_ns + 1)

    def _find(self, name: str, path: "Sequence[str] | None", target: "ModuleType | None") -> "ModuleSpec | None":
        digests, sent, state = self._modules[name]
        places = [place for place in (os.path.join(self._directory, place) for place in sent) if os.path.exists(place)]
        later = [finder for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(finder, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if not digests:
            return self._namespace(name, spec, places, state)
        if path is None and spec and (other := self._preferred(spec, digests, state)):
            self._forget(name)
            return other
        if places and not (spec and spec.origin in places):
            from importlib.util import spec_from_file_location

            spec = spec_from_file_location(name, places[0])
        if spec and not _is_among(spec, digests) and not self.is_generated(spec.origin or ""):
            text = f"the worker has a module {name!r} ({spec.origin}) that differs from the client's: {ADVICE.get(state, SEND_ADVICE)}"
            spec.loader = Refusal(self, text, state != EDITED and not places)  # type: ignore[assignment]
        return spec

    def _preferred(self, found: ModuleSpec, digests: "list[str]", state: int) -> "ModuleSpec | None":
        """What stands for a top-level module, although the table has another file."""
        if state == SHADOWED:
            package = PathFinder.find_spec(found.name, self._worker_path)
            return package if package and package.origin and (package.origin == found.origin or not _is_among(found, digests)) else None
        if state == ON_DISK:
            # The call has extended `sys.path`, as it would have on the client.
            chosen = PathFinder.find_spec(found.name, [entry for entry in sys.path if entry not in self._first_path])
            return found if chosen and chosen.origin and chosen.origin == found.origin else None
        return None

    def _namespace(self, name: str, found: "ModuleSpec | None", places: "list[str]", state: int) -> "ModuleSpec | None":
        if found and found.origin and state != IMPORTED:
            # Any directory is a namespace package, and hides no real one.
            self._forget(name)
        elif (not found or found.origin) and any(entry[1] for other, entry in self._modules.items() if other.startswith(name + ".")):
            others = list(found.submodule_search_locations or []) if found else []
            found = ModuleSpec(name, None, is_package=True)
            found.submodule_search_locations = places + others
        return found

    def _forget(self, package: str) -> None:
        self._modules = {name: entry for name, entry in self._modules.items() if not (name + ".").startswith(package + ".")}

    def differences(self) -> bytes:
        """What the client warns of. Each line starts with a sign of `DIFFERENCES`."""
        found = {} if self._is_strict else self._unexpected()
        return "".join(f"{key[0]}{' '.join(it.splitlines())}\n" for key, it in found.items()).encode(errors="replace")

    def _unexpected(self) -> "dict[str, str]":
        new, self._new = self._new, []
        by_directory: dict[str, list[str]] = {}
        for name in new:
            file = file_of(name)
            if file and name not in sys.stdlib_module_names and not file_of(name.rpartition(".")[0]):
                path = name.replace(".", "/")
                by_directory.setdefault(file.rpartition(f"/{path}/__init__." if "/__init__." in file else f"/{path}.")[0], []).append(path)
        for directory, paths in by_directory.items():
            self._compare_versions(directory, paths)
        self._differences.update((f"={name}", name) for name in self._state.differences())
        doubts = [it for it in (self._guard.doubts() if self._guard else ()) if not self._is_declared(it[1:])]
        found = {key: it for key, it in self._differences.items() if not self._is_declared(key[1:])}
        return found | {it: it[1:] for it in doubts[:MAX_DOUBTS]}

    def _is_declared(self, name: str) -> bool:
        return any(name == it or self._matches(name, it) for it in self._may_differ)

    def _compare_versions(self, directory: str, paths: "list[str]") -> None:
        if directory not in self._installed:
            self._installed[directory] = distributions(directory)
        installed, names = self._installed[directory], {canonical(path): path for path in paths}
        # Most packages are named as their module, which saves reading lists of files.
        starts = [f"\n{path}{end}" for name, path in names.items() if name not in installed for end in "/."]
        for name, (version, metadata) in installed.items():
            if self._versions.get(name, version) != version and f"@{name}" not in self._differences:
                listed = installed_paths(metadata) if starts and name not in names else ""
                if name in names or any(start in listed for start in starts):
                    self._differences[f"@{name}"] = f"{name} {version} (here {self._versions[name]})"


def _content(path: str) -> bytes:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read()
    except FileNotFoundError:
        return b""


def file_of(module: str) -> str:
    try:
        # An ordinary access would load a lazy module.
        file = object.__getattribute__(sys.modules.get(module), "__dict__").get("__file__")
    except AttributeError:
        return ""
    return file if isinstance(file, str) else ""


def _is_among(spec: ModuleSpec, digests: "list[str]") -> bool:
    """Compiled modules cannot be compared, and pass."""
    if COMPILED in digests or not (spec.origin or "").endswith(".py") or not hasattr(spec.loader, "get_data"):
        return True
    return digest(spec.loader.get_data(spec.origin)) in digests  # type: ignore[union-attr]
