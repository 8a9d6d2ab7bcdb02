"""Determines the source code that this process is running, even if the files have changed since they were imported.

Workers must run the same code as the client, so the client sends each module as it was imported. `Recorder` saves the source of each of the
user's modules at the moment of its import or reload. It is installed as an import finder, but leaves the finding to the other finders.

The recorder misses a module that was imported before Hodei, and a patch by IPython's autoreload. In these cases it tries *candidates*, such
as the file on disk. A candidate is accepted if it compiles to the functions in memory, and if its other statements agree with the module
too.
"""

import ast
import dis
import functools
import os
import stat
import sys
import sysconfig
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import decode_source
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, TypeVar

from ..api._bundles import Content
from ..worker._table import digest, file_of

T = TypeVar("T")

STANDARD_LIBRARY = sysconfig.get_path("stdlib")
# The attributes in which decorators and descriptors store the function that they wrap.
WRAPPED = ("__wrapped__", "__func__", "func", "fget", "fset")
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


def is_installed(path: str) -> bool:
    """Whether a path belongs to Python or to its packages."""
    return "site-packages" in path or "dist-packages" in path or path.startswith(STANDARD_LIBRARY)


def _process_start() -> float:
    """Returns the time at which this process started, or the current time if there is no /proc."""
    try:
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
        # Round up, because a file that was written just before the start must not count as edited.
        return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + (ticks + 1) / os.sysconf("SC_CLK_TCK")
    except (OSError, AttributeError):
        return time.time()


class Recorder:
    """Records the file and the source of each of the user's modules when it is imported."""

    def __init__(self) -> None:
        # The user's modules that this process has tried to import, successfully or not.
        self.tried: set[str] = set()
        self._imports = 0
        self._sources: dict[str, tuple[str, Content]] = {}
        self._specs: dict[str, object] = {}
        self._process_start = _process_start()
        for name in list(sys.modules):
            if (file := file_of(name)).endswith(".py") and not is_installed(file):
                self._imported(name, file)

    @property
    def generation(self) -> tuple[int, int]:
        """A value that changes whenever the user's code in this process may have changed."""
        return self._imports, hash(tuple(_autoreloaded().values()))

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> None:
        """Records the source of a module that is about to be imported. Always returns None, so that the real finders run."""
        self._sources.pop(name, None)
        self._specs.pop(name, None)
        is_reload = target is not None
        if is_reload:
            self._imports += 1

        # An error while recording must not make the user's import fail.
        with suppress(Exception):
            spec = None if path and all(map(is_installed, path)) else PathFinder.find_spec(name, path)
            if spec and spec.origin and spec.origin.endswith(".py") and not is_installed(spec.origin):
                self._sources[name] = (spec.origin, _read(spec.origin))
                self._imports += 1
                # Only a real import counts as an attempt, not a lookup with `importlib.util.find_spec`.
                if sys._getframe(2).f_code.co_name == "_find_and_load_unlocked":
                    self.tried.add(name)

    def _imported(self, name: str, file: str) -> Content | None:
        """Returns the source from which a module was imported, if it is known."""
        spec = object.__getattribute__(sys.modules.get(name), "__dict__").get("__spec__")
        if self._specs.get(name, spec) is not spec:
            # The module was reloaded without passing through this finder, so the recorded source is outdated.
            self._sources.pop(name, None)
        self._specs[name] = spec

        # A file that has not changed since the process started must be the one that was imported.
        with suppress(OSError):
            if name not in self._sources and os.stat(file).st_ctime < self._process_start:
                self._sources[name] = (file, _read(file))

        origin, source = self._sources.get(name, ("", None))
        return source if origin == file else None

    def running_source(self, name: str, file: str) -> Content | None:
        """Returns the source that matches an imported module as it is in memory, or None if no known source does."""
        imported = self._imported(name, file)
        # In the usual case, the file has not changed since the import.
        if imported and file_digest(file) == source_digest(imported.data):
            return imported

        # The file has changed, or the imported source is unknown. Check whether the imported source still describes the module.
        namespace = vars(sys.modules[name])
        imported_bytes = imported.data if imported else None
        patched_text = _autoreloaded().get(name)
        is_patched = patched_text is not None and (imported_bytes is None or patched_text != decode_source(imported_bytes))
        matches_imported = imported_bytes is not None and _matches_source(namespace, imported_bytes, imported_bytes)
        if matches_imported and not is_patched:
            return imported

        # Try the source of autoreload's patch, and then the file. Each candidate is paired with the source to compare its top-level
        # statements with, or with None to compare only its constants.
        candidates: list[tuple[Content, bytes | None]] = []
        if patched_text and is_patched:
            source = Content(patched_text.encode(), mtime=int(time.time()))
            candidates += [(source, imported_bytes), (source, None)]
        with suppress(OSError):
            candidates.append((_read(file), imported_bytes))
        for source, compare_with in candidates:
            if _matches_source(namespace, source.data, compare_with):
                self._sources[name] = (file, source)
                return source

        # No candidate matches. Fall back to the source as it was at import, which may differ merely because an import hook has rewritten
        # the functions. If it differs and autoreload has patched the module, it is stale: return None.
        return imported if matches_imported or not is_patched else None

    def source(self, module: str) -> bytes:
        return self._sources[module][1].data if module in self._sources else b""

    def recorded(self, modules: Iterable[str]) -> list[str]:
        return [name for name in modules if name in self._sources]


def _read(file: str) -> Content:
    with open(file, "rb") as opened:
        found = os.fstat(opened.fileno())
        return Content(opened.read(), stat.S_IMODE(found.st_mode), int(found.st_mtime))


def equivalent_digests(name: str, file: str, running: Content) -> list[str]:
    """Returns the digest of a module's file in a list, if the file was edited without changing the code. Otherwise, returns [].

    Editing a comment is such a change. Workers must accept the edited version too, because they may read the file from a shared file
    system.
    """
    with suppress(OSError):
        if file_digest(file) != source_digest(running.data):
            edited = Path(file).read_bytes()
            return [digest(edited)] if _matches_source(vars(sys.modules[name]), edited, running.data) else []
    return []


source_digest = functools.lru_cache(4096)(digest)


def current(read: Callable[[str], T], path: str) -> T | None:
    """Returns `read(path)`, cached until the file or directory changes. Returns None if the path cannot be read."""
    try:
        found = os.stat(path)
        # A recently changed file is not cached, because two writes within one tick of the file system's clock get the same timestamp.
        is_settled = found.st_ctime < time.time() - 2
        return _remembered(read, path, found.st_size, found.st_mtime_ns, found.st_ctime_ns) if is_settled else read(path)
    except OSError:
        return None


@functools.lru_cache(32768)
def _remembered(read: Callable[[str], Any], path: str, *_version: int) -> Any:
    return read(path)


def _read_digest(file: str) -> str:
    return digest(Path(file).read_bytes())


file_digest = functools.partial(current, _read_digest)


def _autoreloaded() -> dict[str, str]:
    """Maps each module to the source that IPython 9's autoreload has patched it to. These patches bypass the import system."""
    with suppress(AttributeError, KeyError):
        reloader = sys.modules["IPython"].get_ipython().magics_manager.registry["AutoreloadMagics"]._reloader
        return dict(reloader.deduper_reloader.source_by_modname)
    return {}


def _matches_source(namespace: dict[str, Any], source: bytes, imported: bytes | None) -> bool:
    """Returns whether importing `source` would define what the module's namespace contains.

    `imported` is the source that the module was imported from, if it is known.
    """
    try:
        return _compare(namespace, source, imported)
    except (SyntaxError, ValueError):
        return False


def _compare(namespace: dict[str, Any], source: bytes, imported: bytes | None) -> bool:
    file = namespace["__file__"]
    tree = ast.parse(source)
    running = [code for code in _functions(namespace) if code.co_filename == file]
    compiled = list(nested_code(compile(source, file, "exec", dont_inherit=True)))
    # Also compile each definition on its own, as autoreload does. A call such as `math.floor(x)` then compiles to other instructions.
    for node in (node for node in ast.walk(tree) if isinstance(node, DEFINITIONS)):
        with suppress(SyntaxError):
            compiled += nested_code(compile(ast.unparse(node), file, "exec", dont_inherit=True))

    # Each function in memory must match a function of the source.
    for code in running:
        if _instructions(code) not in [_instructions(other) for other in compiled if other.co_name == code.co_name]:
            return False

    # The statements outside functions are no longer in memory. If the imported source is unknown, compare only the constants that they
    # assign. Otherwise, compare them with the statements of the imported source.
    if imported is None:
        return _has_literals(namespace, tree)
    tree.body = [node for node in tree.body if not isinstance(node, DEFINITIONS) or node.decorator_list or node.name.encode() in imported]
    compared = {code.co_name for code in running}
    return _outline(tree, compared) == _outline(ast.parse(imported), compared)


def _functions(namespace: dict[str, Any]) -> Iterator[CodeType]:
    """Yields the code of the functions in a module, including methods and decorated functions."""
    values = list(namespace.values())
    seen = set()
    while values:
        if id(value := values.pop()) in seen:
            continue
        seen.add(id(value))

        if type(value) is FunctionType:
            yield value.__code__
        if issubclass(type(value), type):
            if value.__module__ == namespace["__name__"]:
                values += vars(value).values()
            continue
        for attribute in WRAPPED:
            # Bypass `__getattr__`, because a proxy object would return new objects without end.
            with suppress(Exception):
                values.append(object.__getattribute__(value, attribute))


def nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def _instructions(code: CodeType) -> list[object]:
    """Returns a function's instructions in a form that does not depend on its line numbers or its docstring."""
    steps = [(step.opname, step.argval) for step in dis.get_instructions(code)]
    return [(name, type(value), _instructions(value) if isinstance(value, CodeType) else value) for name, value in steps]


def _outline(tree: ast.Module, functions: set[str]) -> str:
    """Returns a dump of a module's syntax tree for comparison. Docstrings and the bodies of the named `functions` are left out."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name in functions:
            node.body = []
        elif isinstance(node, (ast.Module, *DEFINITIONS)) and ast.get_docstring(node) is not None:
            del node.body[0]
    return ast.dump(tree)


def _has_literals(namespace: dict[str, Any], tree: ast.Module) -> bool:
    """Returns whether the module in memory has the same literal constants and default arguments as the source."""
    stores = Counter(node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    pairs: list[tuple[ast.expr | None, object]] = []
    for node in tree.body:
        if isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(target, ast.Name) and stores[target.id] == 1 and target.id in namespace:
                pairs.append((node.value, namespace[target.id]))
        elif isinstance(node, ast.FunctionDef) and not node.decorator_list and type(namespace.get(node.name)) is FunctionType:
            pairs += zip(node.args.defaults, namespace[node.name].__defaults__ or (), strict=False)

    for expression, value in pairs:
        with suppress(ValueError, TypeError):
            # An empty list or dict is not compared, because the program probably fills it later.
            if expression and (literal := ast.literal_eval(expression)) not in ([], {}) and literal != value:
                return False
    return True


recorder = Recorder()
sys.meta_path.insert(0, recorder)
