"""Which source code this process runs, although the files may have changed since it imported them.

A finder that finds nothing remembers the source of each of the user's modules as it is imported. If the file differs later, the edit
may be harmless: a comment, a new function, or a body that IPython's autoreload has already replaced. So the new source counts if it
compiles to the functions that are in memory, and its other statements are the same.
"""

import ast
import dis
import functools
import os
import re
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

from ._imports import digest, file_of

T = TypeVar("T")
# A module's name, a variable and its value in the source, the module's namespace, and the source.
Constant = tuple[str, str, object, dict[str, Any], bytes]

STANDARD_LIBRARY = sysconfig.get_path("stdlib")
# The attributes in which decorators and descriptors keep a function.
WRAPPED = ("__wrapped__", "__func__", "func", "fget", "fset")
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
# Of a scalar on one line, or of a list or a dict with the indented lines that follow.
ASSIGNMENT = re.compile(r"(?m)^(\w+) *(?::[^=\n]+)?= *([-\d'\"TF][^\\\n]*$|[\[{].*(?:\n(?:[ \t\r#\]}].*)?$)*)")
# Each call compares them.
MAX_LITERAL_LENGTH = 5000


def is_installed(path: str) -> bool:
    """Whether a path belongs to Python or to its packages."""
    return "site-packages" in path or "dist-packages" in path or path.startswith(STANDARD_LIBRARY)


def _process_start() -> float:
    """Without /proc, files are assumed not to have changed before now."""
    try:
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
        # Rounded up: a file that was written just before the start must not count as edited.
        return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + (ticks + 1) / os.sysconf("SC_CLK_TCK")
    except (OSError, AttributeError):
        return time.time()


class Recorder:
    """The file and the source of the user's modules at their import."""

    def __init__(self) -> None:
        # The user's modules whose import has begun. It may have failed.
        self.tried: set[str] = set()
        self._imports = 0
        self._sources: dict[str, tuple[str, bytes]] = {}
        self._specs: dict[str, object] = {}
        self._process_start = _process_start()
        for name in list(sys.modules):
            if (file := file_of(name)).endswith(".py") and not is_installed(file):
                self._imported(name, file)

    @property
    def generation(self) -> tuple[int, int]:
        """Changes when the user's code in this process may have changed."""
        return self._imports, hash(tuple(_autoreloaded().values()))

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> None:
        self._sources.pop(name, None)
        self._specs.pop(name, None)
        self._imports += target is not None
        # No import may fail because of this.
        with suppress(Exception):
            spec = None if path and all(map(is_installed, path)) else PathFinder.find_spec(name, path)
            if spec and spec.origin and spec.origin.endswith(".py") and not is_installed(spec.origin):
                self._sources[name] = (spec.origin, Path(spec.origin).read_bytes())
                self._imports += 1
                if sys._getframe(2).f_code.co_name == "_find_and_load_unlocked":
                    self.tried.add(name)

    def _imported(self, name: str, file: str) -> bytes | None:
        spec = object.__getattribute__(sys.modules.get(name), "__dict__").get("__spec__")
        if self._specs.get(name, spec) is not spec:
            # It was loaded again without this finder.
            self._sources.pop(name, None)
        self._specs[name] = spec
        with suppress(OSError):
            if name not in self._sources and os.stat(file).st_ctime < self._process_start:
                self._sources[name] = (file, Path(file).read_bytes())
        origin, source = self._sources.get(name, ("", None))
        return source if origin == file else None

    def digests(self, name: str, file: str) -> tuple[list[str], bool] | None:
        """The digests of the sources that amount to an imported module, and whether its file is none of them. None without a source."""
        imported, on_disk = self._imported(name, file), file_digest(file)
        if imported is None and on_disk is None:
            return None
        if imported is not None and on_disk in (None, _source_digest(imported)):
            return [_source_digest(imported)], False
        namespace, patched = vars(sys.modules[name]), _autoreloaded().get(name)
        with suppress(OSError, SyntaxError, ValueError):
            current = Path(file).read_bytes()
            if patched and imported and patched != decode_source(imported) and not _amounts_to(namespace, current, imported):
                imported = None
                if patched != decode_source(current):
                    return [digest(patched.encode())], True
            if _amounts_to(namespace, current, imported):
                if imported is None:
                    self._sources[name] = (file, current)
                return [digest(current), *([digest(imported)] if imported and _amounts_to(namespace, imported, imported) else [])], False
        return ["unknown" if imported is None else digest(imported)], True

    def constants(self, modules: Iterable[str]) -> list[Constant]:
        found: list[Constant] = []
        for name in modules:
            with suppress(KeyError, AttributeError):
                source, namespace = self._sources[name][1], object.__getattribute__(sys.modules[name], "__dict__")
                found += ((name, variable, literal, namespace, source) for variable, literal in _constants(source))
        return found


def changed(constants: list[Constant]) -> tuple[list[str], dict[str, dict[str, list[str]]]]:
    """Those that code outside of their module has changed: the scalars, and by module the lists and dicts, with the keys that differ."""
    scalars, containers = [], dict[str, dict[str, list[str]]]()
    for module, variable, literal, namespace, source in constants:
        if not _is_same(value := namespace.get(variable, literal), literal) and _is_left_alone(source, variable):
            if isinstance(literal, dict):
                now = value if isinstance(value, dict) else {}
                keys = [repr(key) for key in {**literal, **now} if not _is_same(now.get(key, ...), literal.get(key, ...))]
                containers.setdefault(module, {})[variable] = keys
            elif isinstance(literal, list):
                containers.setdefault(module, {})[variable] = []
            else:
                scalars.append(f"{module}.{variable}")
    return scalars, containers


def _is_same(value: object, literal: object) -> bool:
    try:
        return type(value) is type(literal) and value == literal
    except Exception:
        # It contains an array.
        return False


@functools.lru_cache(4096)
def _is_left_alone(source: bytes, variable: str) -> bool:
    """Whether a module assigns a variable once, and does not change its content."""
    mutation = rf"\b{variable}(\[.*\])?\.(append|extend|insert|update|setdefault|pop|remove|clear|sort)|\b{variable}\[.*\] *[-+*/|]?=[^=]"
    with suppress(SyntaxError, ValueError):
        return not re.search(rf"import \*|{mutation}", source.decode(errors="replace")) and _stores(ast.parse(source))[variable] == 1
    return False


_source_digest = functools.lru_cache(4096)(digest)


@functools.lru_cache(4096)
def _constants(source: bytes) -> list[tuple[str, object]]:
    """The literals that a module assigns. Parsing all modules would delay the first call. An empty container is there to be filled."""
    found: list[tuple[str, object]] = []
    for variable, text in ASSIGNMENT.findall(source.decode(errors="replace")):
        with suppress(SyntaxError, ValueError, TypeError):
            literal = ast.literal_eval(text) if len(text) <= MAX_LITERAL_LENGTH else None
            if isinstance(literal, int | float | str) or (literal and isinstance(literal, dict | list)):
                found.append((variable, literal))
    return found


def current(read: Callable[[str], T], path: str) -> T | None:
    """Reads a file or a directory, unless it is as it was the last time. None if it cannot be read."""
    try:
        found = os.stat(path)
        # Two writes within a tick of the file system's clock have the same time.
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
    """The source to which IPython 9 has patched each module. It does so without an import, so the recorded source is outdated."""
    with suppress(AttributeError, KeyError):
        reloader = sys.modules["IPython"].get_ipython().magics_manager.registry["AutoreloadMagics"]._reloader
        return dict(reloader.deduper_reloader.source_by_modname)
    return {}


def _amounts_to(namespace: dict[str, Any], source: bytes, imported: bytes | None) -> bool:
    """Whether importing `source` would define what a module has in memory."""
    file, tree = namespace["__file__"], ast.parse(source)
    running = [code for code in _functions(namespace) if code.co_filename == file]
    compiled = list(nested_code(compile(source, file, "exec", dont_inherit=True)))
    # Autoreload compiles each function alone, which gives other instructions for a call such as `math.floor(x)`.
    for node in (node for node in ast.walk(tree) if isinstance(node, DEFINITIONS)):
        with suppress(SyntaxError):
            compiled += nested_code(compile(ast.unparse(node), file, "exec", dont_inherit=True))
    for code in running:
        if _instructions(code) not in [_instructions(other) for other in compiled if other.co_name == code.co_name]:
            return False
    if imported is None:
        return _has_literals(namespace, tree)
    tree.body = [node for node in tree.body if not isinstance(node, DEFINITIONS) or node.decorator_list or node.name.encode() in imported]
    compared = {code.co_name for code in running}
    return _outline(tree, compared) == _outline(ast.parse(imported), compared)


def _functions(namespace: dict[str, Any]) -> Iterator[CodeType]:
    values, seen = list(namespace.values()), set()
    while values:
        if id(value := values.pop()) in seen:
            continue
        seen.add(id(value))
        if type(value) is FunctionType:
            yield value.__code__
        if issubclass(type(value), type):
            values += vars(value).values() if value.__module__ == namespace["__name__"] else []
            continue
        for attribute in WRAPPED:
            # Proxies answer an ordinary access with ever new objects.
            with suppress(Exception):
                values.append(object.__getattribute__(value, attribute))


def nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def _instructions(code: CodeType) -> list[object]:
    """What a function does, without its line numbers and its docstring."""
    steps = [(step.opname, step.argval) for step in dis.get_instructions(code)]
    return [(name, type(value), _instructions(value) if isinstance(value, CodeType) else value) for name, value in steps]


def _outline(tree: ast.Module, functions: set[str]) -> str:
    """A module without docstrings, and without the bodies of these functions."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name in functions:
            node.body = []
        elif isinstance(node, (ast.Module, *DEFINITIONS)) and ast.get_docstring(node) is not None:
            del node.body[0]
    return ast.dump(tree)


def _stores(tree: ast.Module) -> Counter[str]:
    return Counter(node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))


def _has_literals(namespace: dict[str, Any], tree: ast.Module) -> bool:
    """Whether a module in memory has the literal constants and default arguments of a source."""
    stores = _stores(tree)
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
            # An empty container is there to be filled.
            if expression and (literal := ast.literal_eval(expression)) not in ([], {}) and literal != value:
                return False
    return True


recorder = Recorder()
sys.meta_path.insert(0, recorder)
