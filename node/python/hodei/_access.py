"""On the worker: notices that a call has used a path in which the working directory differs from the client's project.

`_sent` gives each such place a mark. An audit hook sees what is opened, listed and globbed, and `os.stat` and its like are wrapped.

Reading an outdated file fails at once. A path that the worker lacks is only noted, and judged after the call. The call is refused if it
has evidently wanted the path as input, and has not created it or its like. Any other use is a doubt, which only `strict` refuses: what
is in an ignored directory may be a cache, and whoever lists a directory may skip an entry. A broken link and a read of an environment
variable that only the client has are doubts, too. Of native code and other programs, only arguments and listings are seen.
This module travels with the runner, and needs only the standard library.
"""

import marshal
import os
import sys
import zlib
from os import access

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import CodeType, FrameType
    from typing import Any

    from ._imports import Imports

# The marks. From `DIRECTORY` upwards, the worker lacks the place, and a mark from 0 on is the `fingerprint` of the client's file.
# The name of a `FILE` may be `*.EXTENSION`, or `*` for anything at any depth.
FILE, DIRECTORY, SENT, EDITED, REMOVED, REBUILT = range(-1, -7, -1)
SAMPLE_BYTES = 4096
# What the processes that a call has forked have noted.
FORKED = ".hodei-call/forked"

# What excuses the use of a lacking path. The call has created it with the client's content:
SAME_CONTENT = 0
# With any content.
CREATED = 1
# A package has used it, and the call has filled the unsent directory above it, which is then the package's cache or output.
FILLED = 2
# It is a watched directory, and the listing was Python's or for a program's pattern.
LISTED = 3

IN_ACCESS, MAX_WATCHED = 1, 64
CODE = (".py", ".so")

# Functions and modules of the standard library whose look at a path decides nothing, or is judged by another event.
INDIFFERENT = {"_fill_cache", "addsitedir", "makedirs", "realpath", "resolve", "rmtree", "glob", "rglob"}
INDIFFERENT |= {"linecache", "importlib.metadata", "logging.handlers"}
EXISTENCE_TESTS = {"exists", "lexists", "isfile", "isdir", "islink", "is_file", "is_dir", "is_symlink", "shutil"}
ENVIRON_READERS = {"os", "_collections_abc", "collections.abc", "getenv", "get", "__getitem__", "__contains__", "posixpath", "expandvars"}
# They list all of `sys.path`.
PACKAGE_SCANNERS = {"importlib_metadata", "pkg_resources"}

IGNORED = "the call has looked for {}, which Git ignores: to send it, add the line {} to {}; if calls do not need it, omit the `!`"
ADDED = "the call has looked for {}, which is newer than the executor: create a new one; if calls do not need it, add `/{}` to {}"
OUTDATED = "{} has changed on the client since the executor read send=: create a new executor"
RELOAD = "{} was rebuilt after the client loaded it: restart the client"


def fingerprint(path: str) -> int:
    """Of a regular file. It is short and covers only the ends, because an unsent file may be secret or huge."""
    with open(path, "rb") as file:
        start, size = file.read(SAMPLE_BYTES), file.seek(0, os.SEEK_END)
        file.seek(max(size - SAMPLE_BYTES, 0))
        return zlib.crc32(b"%d%b%b" % (size, start, file.read(SAMPLE_BYTES))) & 0xFFFF


def is_log(name: str) -> bool:
    return name.rstrip("0123456789.").endswith(".log") or (name.endswith(".out") and name.startswith(("nohup", "slurm-")))


def is_setting(name: str) -> bool:
    """Whether a file configures the client's machine."""
    return name in (".env", ".envrc", ".gitignore", ".hodeiignore") or name.startswith(".env.")


def _exists(path: str) -> bool:
    try:
        return access(path, os.F_OK)
    except ValueError:
        return False


def _is_pattern(name: str) -> bool:
    return "*" in name or "?" in name or "[" in name


def _kind(name: str) -> str:
    return os.path.splitext(name)[1]


def _visible(directory: str) -> "list[str]":
    try:
        return [name for name in os.listdir(directory) if not name.startswith((".", "_", "README"))]
    except OSError:
        return []


def _is_below(path: str, directory: str) -> bool:
    return (path + "/").startswith(directory + "/")


class Origin:
    """Who uses a path: the nearest code outside of the standard library, and the functions and modules of that in between."""

    def __init__(self, frame: "FrameType") -> None:
        self.via: set[str] = set()
        while (module := str(frame.f_globals.get("__name__"))).partition(".")[0] in sys.stdlib_module_names and frame.f_back:
            self.via.update((module, frame.f_code.co_name))
            frame = frame.f_back
        self.code = frame.f_code
        self.is_package = "site-packages" in self.code.co_filename or "dist-packages" in self.code.co_filename
        self.is_indifferent = module.startswith("_hodei_") or bool(self.via & INDIFFERENT or PACKAGE_SCANNERS & {*module.split(".")})
        self.excuse = FILLED if self.is_package else SAME_CONTENT
        self.removes = not {"remove", "unlink", "rmtree"}.isdisjoint(self.code.co_names)


class Stat:
    """Stands for `os.stat` or its like, which raise no audit event. Like them, it does not become a method in a class."""

    def __init__(self, name: str, guard: "Guard") -> None:
        self.__module__, self.__name__, self.__wrapped__, self._guard = "os", name, getattr(os, name), guard
        for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if self.__wrapped__ in functions:
                functions.add(self)

    def __reduce__(self) -> str:
        return self.__name__

    def __call__(self, path: object, *args: object, **kwargs: object) -> object:
        found = False
        try:
            return (found := self.__wrapped__(path, *args, **kwargs))
        finally:
            if (not found or self._guard.has_outdated) and kwargs.get("dir_fd") is None:
                self._guard.on_stat(sys._getframe().f_back, path)


class Environ(dict[bytes, bytes]):
    """Stands for the content of `os.environ`."""

    on_missing: "Callable[[FrameType, bytes], None]"

    def __missing__(self, name: bytes) -> bytes:
        Environ.on_missing(sys._getframe(1), name)
        raise KeyError(name)

    def __reduce__(self) -> "tuple[Any, ...]":
        return dict, (dict(self),)


class Guard:
    """Watches this process from now on. `directory` has the job's inputs."""

    def __init__(self, directory: str, imports: "Imports") -> None:
        self._root, self._imports, self._pid = directory, imports, os.getpid()
        self._has_forked = False
        self._above = os.path.dirname(os.path.dirname(directory)).rstrip("/") + "/"
        # An inotify descriptor.
        self._listings = -1
        environ: Any = os.environ
        Environ.on_missing = self._on_unset
        environ._data = vars(os.environb)["_data"] = Environ(environ._data)
        self.update({}, {}, {})
        self.begin_task()
        handlers: dict[str, Callable[..., None]] = {
            "open": self._on_open,
            "import": lambda frame, _, file, *more: self._on_open(frame, file),
            **dict.fromkeys(("ctypes.dlopen", "sqlite3.connect"), self._on_open),
            **dict.fromkeys(("os.listdir", "os.scandir"), self._on_list),
            **dict.fromkeys(("os.remove", "os.rmdir", "shutil.rmtree"), self._on_remove),
            "os.rename": self._on_rename,
            "os.chdir": self.on_stat,
            "glob.glob/2": self._on_glob,
            "pathlib.Path.glob": lambda frame, path, pattern: self._glob(frame, path, str(pattern), True),
            "pathlib.Path.rglob": lambda frame, path, pattern: self._glob(frame, path, f"**/{pattern}", True),
            "subprocess.Popen": lambda frame, _, words, cwd, env: self._on_program(frame, words, cwd),
            "os.system": lambda frame, command: self._on_program(frame, [command], None),
            "os.fork": lambda _: setattr(self, "_has_forked", True),
        }

        def audit(event: str, arguments: "tuple[Any, ...]") -> None:
            if event in handlers and (frame := sys._getframe().f_back):
                handlers[event](frame, *arguments)

        sys.addaudithook(audit)
        sys.path_hooks.insert(0, self._on_path_entry)
        for name in ("stat", "lstat", "access"):
            setattr(os, name, Stat(name, self))
        # Python 3.10 has bound the function at the import.
        if accessor := getattr(sys.modules.get("pathlib"), "_NormalAccessor", None):
            accessor.stat = os.stat

    def update(self, at_start: "dict[str, int]", changes: "dict[str, int | None]", client: "dict[str, Any]") -> None:
        """In `changes`, None ends a mark. `client` has the checksums of its `variables`' names, and its `excluded` places and `links`."""
        self._variables = set(client.get("variables", ()))
        self._excluded = [f"{self._root}/{place}" for place in client.get("excluded", ())]
        self._broken = [f"~{place}" for place in client.get("links", ()) if not _exists(f"{self._root}/{place}")]
        marks = {f"{self._root}/{place}": mark for place, mark in {**at_start, **changes}.items() if mark is not None}
        # The marks by directory, with all directories above them.
        entries: dict[str, dict[str, int]] = {}
        for path, mark in marks.items():
            parent, name = os.path.split(path)
            entries.setdefault(parent, {})[name] = mark
            while (name := os.path.basename(parent)) and name not in entries.setdefault(parent := os.path.dirname(parent), {}):
                entries[parent][name] = SENT
        self._marks, self._entries = marks, entries
        self._added = {f"{self._root}/{place}" for place in changes.keys() - at_start.keys()}
        self.has_outdated = any(mark <= EDITED for mark in marks.values())
        # The sent directories that lack data, with its paths.
        self._watched: dict[str, list[str]] = {}
        for parent in {os.path.dirname(path) for path, mark in marks.items() if mark >= FILE} - {self._root}:
            if sys.platform == "linux" and len(self._watched) < MAX_WATCHED and self._mark(parent) == SENT:
                names = [name for name in self._wanted(parent) if entries[parent][name] >= FILE and _kind(name) not in (*CODE, ".log")]
                self._watched.update({parent: [f"{parent}/{name}" for name in names]} if names else {})

    def begin_task(self) -> None:
        # The paths to judge, each with what excuses it, and whether it is evidently an input.
        self._used: set[tuple[str, int, bool]] = set()
        # What the task has overwritten or removed, has appended to, and would have removed if it had been there.
        self._replaced: set[str] = set()
        self._appended: set[str] = set()
        self._cleared: set[str] = set()
        self._doubts: set[str] = set()
        self._watches: dict[int, str] = {}
        if self._watched and self._listings < 0:
            try:
                self._libc = __import__("ctypes").CDLL(None)
                self._listings = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
            except (ImportError, OSError, AttributeError):
                return
        self._watches = {self._libc.inotify_add_watch(self._listings, os.fsencode(it), IN_ACCESS): it for it in self._watched}
        self._listed()

    def _listed(self) -> "set[str]":
        """The watched directories that any process has listed since the last time."""
        found = set()
        try:
            while self._watches:
                # Each event has a watch, a mask, a cookie and the size of a name, which a directory's own lacks.
                words, at = memoryview(os.read(self._listings, 1 << 16)).cast("i"), 0
                while at < len(words):
                    if not words[at + 3] and words[at + 1] & IN_ACCESS and words[at] in self._watches:
                        found.add(self._watches[words[at]])
                    at += 4 + words[at + 3] // 4
        except OSError:
            pass
        return found

    def refusal(self, lacks_file: bool) -> "str | None":
        """Judges what was used since the last time. With `lacks_file`, the call has failed for want of a file."""
        if self._has_forked and _exists(notes := f"{self._root}/{FORKED}"):
            with open(notes, "rb") as file:
                while file.peek(1):
                    self._used.add(marshal.load(file))
            os.remove(notes)
        for directory in [it for it in self._listed() if (it, LISTED, False) not in self._used]:
            is_wanted = bool(_visible(directory))
            for path in self._watched[directory]:
                # Readers of data sets skip such names.
                self._probe(path, CREATED, is_wanted and not os.path.basename(path).startswith((".", "_")))
        if not self._used:
            return None
        used = [(path, is_wanted) for path, excuse, is_wanted in list(self._used) if not self._is_excused(path, excuse)]
        outputs = {it for it in {(os.path.dirname(path), _kind(path)) for path, is_wanted in used if is_wanted} if self._is_output(*it)}
        refused = set()
        for path, is_wanted in used:
            is_input = lacks_file or (is_wanted and (os.path.dirname(path), _kind(path)) not in outputs)
            if self._marks.get(path, FILE) <= EDITED or (is_input and not _exists(path)):
                refused.add(path)
            else:
                self._doubts.add(f"?{self._top(path)[len(self._root) + 1 :]}")
        # The judging has listed directories, too.
        self._listed()
        self._used = set()
        return self._explained(*sorted(refused)) if refused else None

    def _is_output(self, directory: str, kind: str) -> bool:
        """Whether the task has written files of a kind, and none was sent."""
        paths = [f"{directory}/{name}" for name in _visible(directory) if kind in ("", _kind(name))]
        return bool(paths) and all(map(self._imports.is_generated, paths))

    def doubts(self) -> "list[str]":
        """Lines for `Imports.differences`."""
        # What the call has created is its output.
        found = (it for it in self._doubts if not (it[0] == "!" and _exists(f"{self._root}/{it[1:]}")))
        return sorted([*found, *self._broken])

    def _explained(self, path: str, *others: str) -> str:
        place, mark = path[len(self._root) + 1 :], self._marks.get(path, FILE)
        if mark <= EDITED:
            return (RELOAD if mark == REBUILT else OUTDATED).format(place)
        # No rule can include a file whose directory is ignored.
        tops = {self._top(it) for it in (path, *others) if self._marks.get(it, FILE) > EDITED}
        parent, kinds = os.path.commonpath([os.path.dirname(top) for top in tops]), [*map(_kind, tops)]
        file = os.path.join(parent[len(self._root) + 1 :], ".hodeiignore")
        if self._key(top := self._top(path)) in self._added:
            return ADDED.format(place, top[len(parent) + 1 :], file)
        rules = {f"`!*{_kind(top)}`" if _kind(top) and kinds.count(_kind(top)) > 1 else f"`!{top[len(parent) :]}`" for top in tops}
        return IGNORED.format(place + f" and {len(others)} more" * bool(others), " and ".join(sorted(rules)), file)

    def _top(self, path: str) -> str:
        """The outermost lacking directory above a path, or else the path."""
        return self._top(parent) if self._mark(parent := os.path.dirname(path)) >= DIRECTORY else path

    def _is_excused(self, path: str, excuse: int) -> bool:
        if excuse == LISTED:
            return True
        if (mark := self._marks.get(path, FILE)) <= EDITED:
            return not _exists(path) or self._imports.is_generated(path)
        if any(_is_below(path, cleared) and _exists(cleared) for cleared in self._cleared):
            return True
        if not _exists(path):
            return excuse == FILLED and any(files for _, _, files in os.walk(self._top(path)))
        try:
            return excuse != SAME_CONTENT or mark < 0 or path in self._appended or fingerprint(path) == mark
        except OSError:
            return False

    def _key(self, path: str) -> str:
        """The path or the wildcard whose mark holds for a path, or an empty string."""
        if path in self._marks:
            return path
        parent, _, name = path.rpartition("/")
        if name.startswith(".") or name == "__pycache__" or not _is_below(parent, self._root):
            return ""
        if parent not in self._entries:
            return above if (above := self._key(parent)).endswith("/*") else ""
        return next((key for key in (f"{parent}/*{os.path.splitext(name)[1]}", f"{parent}/*") if key in self._marks), "")

    def _mark(self, path: str) -> int:
        return self._marks.get(self._key(path), SENT)

    def _is_replaced(self, path: str) -> bool:
        return len(path) > len(self._root) and (path in self._replaced or self._is_replaced(path.rpartition("/")[0]))

    def _differs(self, path: str) -> bool:
        """Whether a path exists on only one side."""
        mark = self._mark(path)
        return (mark == REMOVED or mark >= DIRECTORY) and _exists(path) == (mark == REMOVED) and not self._is_replaced(path)

    def _note(self, path: str, excuse: int, is_wanted: bool) -> None:
        if (note := (path, excuse, is_wanted)) not in self._used:
            self._used.add(note)
            if os.getpid() != self._pid:
                with open(f"{self._root}/{FORKED}", "ab") as file:
                    file.write(marshal.dumps(note))

    def _probe(self, path: str, excuse: int, is_wanted: bool = True) -> None:
        if self._differs(path):
            self._note(path, excuse, is_wanted)

    def _is_input(self, path: str) -> bool:
        """Whether a lacking path is code, or a file among sent ones."""
        return path.endswith(CODE) or (self._mark(path) != DIRECTORY and self._top(path) == path)

    def _use(self, frame: "FrameType", path: str) -> None:
        origin, is_own = Origin(frame), is_setting(os.path.basename(path)) and self._mark(path) > EDITED
        # Packages look for their settings in the working directory, where a wildcard would match any of them.
        is_routine = os.path.dirname(path) == self._root and path not in self._marks
        if not (is_own or origin.is_indifferent or (origin.is_package and is_routine)):
            self._note(path, origin.excuse, self._is_input(path) and not origin.removes)

    def _on_unset(self, frame: "FrameType", name: bytes) -> None:
        if zlib.crc32(name) in self._variables:
            origin = Origin(frame)
            if not (origin.is_package or origin.is_indifferent) and origin.via <= ENVIRON_READERS:
                self._doubts.add(f"${os.fsdecode(name)}")

    def _on_outside(self, frame: "FrameType", path: str, is_glob: bool = False) -> None:
        """For a path without a mark: it may be excluded by `.hodeiignore`, or lie beside what was sent."""
        for excluded in self._excluded:
            is_listed = _may_match(excluded, path) if is_glob else os.path.dirname(excluded) == path != self._root
            if (is_listed or _is_below(path, excluded)) and not _exists(excluded) and (is_glob or not Origin(frame).is_indifferent):
                self._doubts.add(f"!{excluded[len(self._root) + 1 :]}")
        is_inside = _is_below(path, self._root)
        if path.startswith(self._above) and (self._imports.is_partial or not is_inside):
            if _exists(os.path.dirname(path) if is_inside and _is_pattern(path) else path):
                return
            origin = Origin(frame)
            if not (origin.is_package or origin.is_indifferent) or _is_pattern(path) or (is_glob and not origin.is_package):
                self._doubts.add(f"^{os.path.relpath(path, self._root)}")

    def on_stat(self, frame: "FrameType | None", name: object) -> None:
        if not frame:
            return
        if (mark := self._mark(path := _absolute(name))) == SENT:
            return self._on_outside(frame, path)
        origin = Origin(frame)
        if mark == EDITED and origin.via.isdisjoint(EXISTENCE_TESTS) and not self._is_replaced(path):
            self._use(frame, path)
        # `shutil` looks at a target before it overwrites it.
        elif self._differs(path) and ("shutil" not in origin.via or "which" in origin.via):
            self._cleared.update([path] * origin.removes)
            self._use(frame, path)

    def _on_open(self, frame: "FrameType", name: object, _mode: object = None, flags: int = os.O_RDONLY) -> None:
        mark = self._mark(path := _absolute(name))
        if flags & os.O_CREAT and self._differs(parent := os.path.dirname(path)):
            self._use(frame, parent)
        if not flags & os.O_CREAT:
            self._on_outside(frame, path)
        if mark == SENT or self._is_replaced(path):
            return
        if flags & (os.O_TRUNC | os.O_EXCL):
            self._replaced.add(path)
        elif flags & os.O_WRONLY:
            if flags & os.O_APPEND and self._differs(path):
                self._appended.add(path)
        elif mark <= EDITED:
            if not self._imports.is_generated(path):
                self._imports.refuse_item(self._explained(path))
        elif path in self._appended or not _exists(path):
            self._appended.discard(path)
            self._use(frame, path)

    def _on_remove(self, _frame: "FrameType", name: object, dir_fd: "int | None" = None) -> None:
        if dir_fd in (None, -1) and (self._key(path := _absolute(name)) or path in self._entries):
            self._replaced.add(path)
            self._used = {note for note in list(self._used) if not _is_below(note[0], path)}

    def _on_rename(self, frame: "FrameType", source: object, target: object, *_: object) -> None:
        if self._differs(path := _absolute(source)):
            self._use(frame, path)
        elif _exists(path):
            self._on_remove(frame, path)
            self._replaced.add(_absolute(target))

    def _on_list(self, frame: "FrameType", name: object) -> None:
        directory = _absolute("." if name is None else name)
        if self._watched and (real := os.path.realpath(directory or f"/proc/self/fd/{name}")) in self._watched:
            self._note(real, LISTED, False)
        self._on_outside(frame, directory)
        if not (directory in self._entries or self._key(directory)) or (origin := Origin(frame)).is_indifferent:
            return
        if "pkgutil" in origin.via:
            # It also lists each subdirectory, but only for `__init__.py`.
            self._list_modules(_absolute(getattr(frame.f_locals.get("importer"), "path", directory)), origin)
        else:
            self._probe(directory, origin.excuse, False)
            self._match(directory, ["*"], True, origin, not origin.removes)

    def _on_path_entry(self, entry: str) -> "Any":
        """`pkgutil` does not list a directory that the import system has not found."""
        if "pkgutil" in (origin := Origin(sys._getframe(1))).via:
            self._list_modules(_absolute(entry or "."), origin)
        raise ImportError

    def _list_modules(self, directory: str, origin: Origin) -> None:
        if not (origin.is_package and directory in sys.path):
            for pattern in (["*.py"], ["*.so"], ["*", "__init__.py"]):
                self._match(directory, pattern, False, origin, True)

    def on_import(self, entry: object, name: str) -> None:
        """For a directory in which the client has not looked for modules."""
        if (directory := _absolute(entry or ".")) in self._entries or self._key(directory):
            for pattern in (f"{name}.py", f"{name}.*so"):
                self._match(directory, [pattern], False, None, True)
            for file in self._entries.get(package := f"{directory}/{name}", ()):
                if file == "__init__.py" or (file.endswith(".py") and not _exists(package)):
                    self._probe(f"{package}/{file}", SAME_CONTENT)

    def _on_glob(self, frame: "FrameType", name: "Any", recursive: bool, root: object, dir_fd: object) -> None:
        if dir_fd is None:
            pattern = os.fsdecode(name) if recursive else os.fsdecode(name).replace("**", "*")
            self._glob(frame, root or ".", pattern, bool(frame.f_locals.get("include_hidden")))

    def _glob(self, frame: "FrameType", root: object, pattern: str, with_hidden: bool) -> None:
        self._on_outside(frame, _absolute(os.path.join(base := _absolute(root), pattern)), True)
        origin = Origin(frame)
        self._match("/" if pattern.startswith("/") else base, pattern.split("/"), with_hidden, origin, not origin.removes)

    def _match(self, directory: str, parts: "list[str]", with_hidden: bool, origin: "Origin | None", is_wanted: bool) -> None:
        """Notes the paths that match a pattern on only one side."""
        part, rest, excuse = parts[0], parts[1:], origin.excuse if origin else SAME_CONTENT
        if not _is_pattern(part):
            path = os.path.normpath(os.path.join(directory, part))
            return self._match(path, rest, with_hidden, origin, is_wanted) if rest else self._probe(path, excuse, is_wanted)
        if part == "**":
            self._match(directory, rest or ["*"], with_hidden, origin, is_wanted)
            part, rest = "*", parts
        if directory not in self._entries and self._key(directory).endswith("/*"):
            self._probe(directory, excuse, is_wanted)
        entries = self._entries.get(directory, {})
        wanted = self._wanted(directory, origin.code if origin else None) if entries and part == "*" and not rest else entries
        for name, mark in entries.items():
            if (with_hidden or part.startswith(".") or not name.startswith(".")) and _may_match(name, part):
                path = os.path.join(directory, name)
                if name == "*" or not (rest or (part == "*" and self._is_unlisted(directory, name))):
                    self._probe(path, excuse, is_wanted and name in wanted)
                elif rest and (mark in (DIRECTORY, SENT) or path in self._entries):
                    # A search of the whole project passes through environments, builds and results.
                    strays = mark == DIRECTORY and part == "*" and (directory == self._root or name.startswith("."))
                    self._match(path, rest, with_hidden, origin, is_wanted and not strays)

    def _wanted(self, directory: str, code: "CodeType | None" = None) -> "set[str]":
        """The entries that a listing is evidently for: files like those that it finds, unless the lister's constants tell them apart."""
        codes = [code, *(it for it in code.co_consts if type(it) is type(code))] if code else []
        texts = {text for it in codes for some in it.co_consts for text in (some if type(some) is tuple else [some]) if type(text) is str}
        present, is_root = _visible(directory), directory == self._root
        kinds = {_kind(name) for name in present}
        named = {text for text in texts if text[:1] == "."}
        kinds = named if is_root or named & kinds else named | kinds
        has_prefixes = any("startswith" in it.co_names for it in codes)
        prefixes = tuple(text for text in texts if has_prefixes and any(name.startswith(text) for name in present))
        takes_all = not (present or is_root)
        names = (name for name, mark in self._entries[directory].items() if mark != DIRECTORY or self._mark(directory) == DIRECTORY)
        return {it for it in names if takes_all or (it == "*" and not is_root) or (_kind(it) in kinds and it.startswith(prefixes or ""))}

    def _is_unlisted(self, directory: str, name: str) -> bool:
        """Whether a file is the client's own, which nobody who lists its directory is after."""
        return is_setting(name) or (is_log(name) and directory == self._root)

    def _on_program(self, frame: "FrameType", arguments: "Any", cwd: object) -> None:
        texts = [os.fsdecode(it) for it in arguments if isinstance(it, str | bytes | os.PathLike)]
        words = {*texts, *" ".join(texts).translate(dict.fromkeys(b"=<>|;&()'\"", " ")).split()}
        # Any other word may be a subcommand, as in `make build`.
        for word in (word for word in words if "/" in word or "." in word):
            path = _absolute(os.path.join(_absolute(cwd or "."), word))
            if self._differs(path) or (self._mark(path) <= EDITED and not self._is_replaced(path)):
                self._note(path, CREATED, self._is_input(path) and "rm" not in words)
            if word.startswith("../") or (self._excluded and _is_below(path, self._root)):
                self._on_outside(frame, path, True)
            # The pattern says what the listing is for.
            if _is_pattern(word) and (directory := os.path.dirname(path)) in self._watched:
                self._note(directory, LISTED, False)
                for lacking in (it for it in self._watched[directory] if _may_match(os.path.basename(it), os.path.basename(path))):
                    self._probe(lacking, CREATED, "rm" not in words)


def _absolute(name: object) -> str:
    """An empty string for what is no path."""
    try:
        return os.path.abspath(os.fsdecode(name)) if isinstance(name, str | bytes | os.PathLike) and name else ""
    except (OSError, TypeError, ValueError):
        return ""


def _may_match(name: str, pattern: str) -> bool:
    if pattern == "*" or name == "*":
        return True
    from fnmatch import fnmatchcase

    return fnmatchcase(name[1:], os.path.splitext(pattern)[1] or "*") if name.startswith("*.") else fnmatchcase(name, pattern)
