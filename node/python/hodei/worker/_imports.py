"""On the worker: makes sure that calls run the same code as the client.

The client describes its modules and package versions in a `Table`. `Imports` is the first import finder of the process. It looks for each
module of the table where the client's copy was sent, and compares the source before the module runs. If the source differs, the import
fails.

Installed packages are compared only by version, after the calls have run.
"""

import marshal
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import FrameType, ModuleType
from typing import NoReturn

from ._table import COMPILED, TABLE, Kind, State, Table, canonical, digest, distributions, file_of, installed_paths

ADVICE = {
    State.EDITED: "the file was edited after the client imported it, so reload the module or restart the client",
    State.SHADOWED: "a sent file hides the package of that name",
}
SEND_ADVICE = "send the client's copy with send=; an executor, and a retry without a new function, keep the files that they started with"
SEND_MODULE = "pass it as send=, and check that no ignore file excludes it"
MISSING = "the worker has no module named {!r}, which the client has: {}"


class Refusal:
    """The loader for a module that differs from the client's. It raises an error instead of running the module."""

    def __init__(self, imports: "Imports", text: str, is_local: bool) -> None:
        self._imports = imports
        self._failure = (text, is_local)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> NoReturn:
        self._imports.refuse_call(*self._failure)


def _add_sent_directories_to_path(table: Table, job_directory: str) -> None:
    """Puts the sent directories first in `sys.path`, as on the client. Subprocesses get those of `table.inherited` through PYTHONPATH."""
    sys.path[:0] = [os.path.normpath(os.path.join(job_directory, entry)) for entry in table.path]
    if inherited := [os.path.normpath(os.path.join(job_directory, entry)) for entry in table.inherited]:
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*inherited, os.environ.get("PYTHONPATH")]))


class Imports:
    """An import finder that checks all later imports. It also adds the sent directories to `sys.path`.

    `directory` is the job's working directory.
    """

    def __init__(self, directory: str) -> None:
        # Once an import was refused, the error message and whether another worker might succeed.
        self._import_failure: tuple[str, bool] | None = None
        # The client's modules whose import has failed on this worker.
        self.missing: set[str] = set()

        with open(os.path.join(directory, TABLE), "rb") as file:
            self._table = table = Table.from_json(marshal.loads(file.read()))
        self._modules = table.modules
        self._directory = directory

        # The time at which this process started, by the file system's clock. The ctime of the table's directory is that time, because the
        # runner has just created its result file there.
        self._started_ns = os.stat(os.path.join(directory, os.path.dirname(TABLE))).st_ctime_ns

        if table.may_differ:
            # fnmatch is slow to import, so load it only if there are patterns to match. Load it now, because the first match may happen
            # in the middle of another import.
            self._matches_pattern = __import__("fnmatch").fnmatchcase

        self._worker_path = list(sys.path)
        _add_sent_directories_to_path(table, directory)
        # `sys.path` before any user code has run.
        self._initial_path = set(sys.path)

        # The modules that were imported since the last comparison of package versions.
        self._newly_imported: list[str] = []
        # A cache of `distributions`, by directory.
        self._installed: dict[str, dict[str, tuple[str, str]]] = {}
        # The text to show for each difference. Differences stay listed for the life of the process.
        self._differences: dict[tuple[Kind, str], str] = {}

        # From here on, every import passes through this finder first.
        sys.meta_path.insert(0, self)

    def begin_task(self) -> None:
        """Runs before each task. `StrictImports` overrides this hook."""

    def refusal(self, is_call: bool) -> str | None:
        """Returns the reason to discard the outcome of the code that has just run, if any. `StrictImports` overrides this hook."""
        return None

    def refuse_call(self, text: str, is_local: bool) -> NoReturn:
        self._import_failure = text, is_local
        # Raise a RuntimeError, because the user's code might catch an ImportError or an OSError and silently use a fallback.
        raise RuntimeError(text)

    def failure(self, cannot_load: bool) -> tuple[str, bool] | None:
        """Returns an import failure that makes the outcome invalid, or None if there is none.

        A failure counts even if the call has caught the error. The result is a pair: the message, and whether another worker might succeed.
        """
        if self.missing and not self._import_failure and cannot_load:
            return self.explain_missing(), True
        self._differences.update(((Kind.MODULE, name), name) for name in self.missing)
        return self._import_failure

    def explain_missing(self) -> str:
        name = min(self.missing)
        return MISSING.format(name, self._table.remedies.get(name, SEND_MODULE))

    def remedy(self, error: BaseException | None) -> str | None:
        """Returns advice on how to send the module that an `ImportError` names. Returns None unless it lies in a sent directory."""
        if not isinstance(error, ImportError):
            return None
        # For `from package import module`, `error.name` is only the package, so take the module's name from the message.
        words = str(error).split("'")
        name = f"{error.name}.{words[1]}" if words[0] == "cannot import name " and words[1:] else error.name
        return self._table.remedies.get(name or "")

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Finds and checks a module of the client's table. Other modules are left to the regular finders."""
        self._newly_imported.append(name)
        if name not in self._modules:
            return None

        _, sent, state = self._modules[name]
        if state == State.ON_DISK and not sent and path is None and self._is_wanted_by_worker(name):
            self._forget(name)
            return None

        if spec := self._find(name, path, target):
            # An earlier import may have failed before the call extended `sys.path`.
            self.missing.discard(name)
        elif not self._may_be_absent(name):
            was_imported = state in (State.IMPORTED, State.EDITED)
            if was_imported or sent or (state == State.ON_DISK and not self._has_failed_on_client(name)):
                self.missing.add(name)
        return spec

    def _may_be_absent(self, module: str) -> bool:
        return module in self._table.excluded or self._is_declared(module)

    def _has_failed_on_client(self, name: str) -> bool:
        """Returns whether the client has also failed to import the module `name`.

        The table lists the known failures. A failure is also assumed if the client has imported the module that now asks for `name`,
        because the client must then have run the same import statement.
        """
        frame: FrameType | None = sys._getframe()
        while frame and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        importer = self._modules.get(frame.f_globals.get("__name__", "")) if frame else None
        return name in self._table.failed or bool(importer and importer.state in (State.IMPORTED, State.EDITED))

    def _is_wanted_by_worker(self, name: str) -> bool:
        """Returns whether a third-party module is importing `name`. Such an import cannot mean one of the user's files."""
        frame = sys._getframe(2)
        while frame.f_back and frame.f_code.co_filename.startswith("<frozen importlib"):
            frame = frame.f_back

        importer = frame.f_globals.get("__name__", "")
        is_named = any(word.partition(".")[0] == name for word in frame.f_code.co_names)
        return is_named and importer not in self._modules and bool(file_of(importer))

    def is_generated(self, file: str) -> bool:
        """Returns whether a call has written the file, as opposed to the file being an input.

        A file is generated if it is newer than both this process and the table. The table marks the end of the inputs, because the agent
        writes it again after the other inputs of each task. The comparison uses ctimes, because inputs keep the client's mtime.
        """
        if not (os.path.abspath(file).startswith(self._directory + os.sep) and os.path.exists(file)):
            return False
        return os.stat(file).st_ctime_ns >= max(self._started_ns, os.stat(os.path.join(self._directory, TABLE)).st_ctime_ns + 1)

    def _find(self, name: str, path: Sequence[str] | None, target: ModuleType | None) -> ModuleSpec | None:
        """Returns the spec for a module of the table. If the source differs from the client's, the spec's loader is a `Refusal`."""
        digests, sent, state = self._modules[name]
        places = [place for place in (os.path.join(self._directory, place) for place in sent) if os.path.exists(place)]
        later = [finder for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(finder, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)

        if not digests:
            return self._namespace(name, spec, places, state)
        if path is None and spec and (other := self._preferred(spec, digests, state)):
            self._forget(name)
            return other

        # A sent copy takes precedence over whatever the regular finders have found.
        if places and not (spec and spec.origin in places):
            from importlib.util import spec_from_file_location

            spec = spec_from_file_location(name, places[0])

        if spec and not _has_digest(spec, digests) and not self.is_generated(spec.origin or ""):
            text = f"the worker has a module {name!r} ({spec.origin}) that differs from the client's: {ADVICE.get(state, SEND_ADVICE)}"
            spec.loader = Refusal(self, text, state != State.EDITED and not places)  # type: ignore[assignment]
        return spec

    def _preferred(self, found: ModuleSpec, digests: list[str], state: State) -> ModuleSpec | None:
        """Returns the spec of a top-level module that takes precedence over the file in the table, or None if there is none."""
        if state == State.SHADOWED:
            package = PathFinder.find_spec(found.name, self._worker_path)
            return package if package and package.origin and (package.origin == found.origin or not _has_digest(found, digests)) else None
        if state == State.ON_DISK:
            # If the call has added a directory to `sys.path`, a module in that directory takes precedence, as it would on the client.
            chosen = PathFinder.find_spec(found.name, [entry for entry in sys.path if entry not in self._initial_path])
            return found if chosen and chosen.origin and chosen.origin == found.origin else None
        return None

    def _namespace(self, name: str, found: ModuleSpec | None, places: list[str], state: State) -> ModuleSpec | None:
        """Returns the spec for a module that is a namespace package on the client."""
        if found and found.origin and state != State.IMPORTED:
            # Python takes any directory for a namespace package. If the client has not imported this one, it may be only data, so use the
            # worker's regular module.
            self._forget(name)
        elif (not found or found.origin) and any(entry.places for other, entry in self._modules.items() if other.startswith(name + ".")):
            others = list(found.submodule_search_locations or []) if found else []
            found = ModuleSpec(name, None, is_package=True)
            found.submodule_search_locations = places + others
        return found

    def _forget(self, package: str) -> None:
        self._modules = {name: entry for name, entry in self._modules.items() if not (name + ".").startswith(package + ".")}

    def differences(self) -> bytes:
        """Returns the differences for the client to warn of, in the format that `Kind` describes."""
        self._compare_packages()
        found = ((kind, shown) for (kind, name), shown in self._differences.items() if not self._is_declared(name))
        return "".join(f"{kind.value}{' '.join(shown.splitlines())}\n" for kind, shown in found).encode(errors="replace")

    def _compare_packages(self) -> None:
        """Compares the versions of the packages that were imported since the last comparison."""
        new, self._newly_imported = self._newly_imported, []
        by_directory: dict[str, list[str]] = {}
        for name in new:
            file = file_of(name)
            if file and name not in sys.stdlib_module_names and not file_of(name.rpartition(".")[0]):
                path = name.replace(".", "/")
                suffix = f"/{path}/__init__." if "/__init__." in file else f"/{path}."
                by_directory.setdefault(file.rpartition(suffix)[0], []).append(path)

        for directory, paths in by_directory.items():
            self._compare_versions(directory, paths)

    def _is_declared(self, name: str) -> bool:
        return any(name == it or self._matches_pattern(name, it) for it in self._table.may_differ)

    def _compare_versions(self, directory: str, paths: list[str]) -> None:
        """Records the packages whose version differs from the client's.

        Only the packages in `directory` that provide one of the modules in `paths` are compared.
        """
        if directory not in self._installed:
            self._installed[directory] = distributions(directory)
        installed = self._installed[directory]
        names = {canonical(path): path for path in paths}

        # Most modules have the same name as their package. For the other modules, search each package's list of installed files.
        starts = [f"\n{path}{end}" for name, path in names.items() if name not in installed for end in "/."]
        for name, (version, metadata) in installed.items():
            if self._table.versions.get(name, version) != version and (Kind.VERSION, name) not in self._differences:
                listed = installed_paths(metadata) if starts and name not in names else ""
                if name in names or any(start in listed for start in starts):
                    self._differences[Kind.VERSION, name] = f"{name} {version} (here {self._table.versions[name]})"


def _has_digest(spec: ModuleSpec, digests: list[str]) -> bool:
    """Returns whether the module's source has one of the digests. Compiled modules cannot be compared, and always pass."""
    if COMPILED in digests or not (spec.origin or "").endswith(".py") or not hasattr(spec.loader, "get_data"):
        return True
    return digest(spec.loader.get_data(spec.origin)) in digests  # type: ignore[union-attr]
