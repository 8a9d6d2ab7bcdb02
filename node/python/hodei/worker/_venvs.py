"""On the worker: installs a call's requirements into a virtual environment, and caches these environments.

Each environment is a directory in the cache. Its name, the *key*, is a hash of everything that determines its content. These files belong
to an environment:

    KEY.lock     A process holds a shared lock on it while it uses or builds the environment. Removal takes an exclusive lock.
    KEY.build    The process that builds the environment holds an exclusive lock on it.
    KEY/ready    Marks a complete environment, and lists its size and package versions. Its mtime is the time of the last use.
    KEY/sources  Lists the packages that were installed from the worker's own files, with a hash of those files.

Requirements such as `numpy>=2` leave a choice of versions. One task, the *resolver*, therefore installs them first. The versions that it
gets are the *pins*, and all other tasks install the same versions (see `calls._pins`).

A task imports this module twice, before and after it enters the environment. Most imports are deferred to keep that fast.
"""

import marshal
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, NoReturn

from ._table import distributions

# The input file with the marshalled `Packages`.
DESCRIPTION = ".hodei-environment"
# The resolver writes the pins to this output file.
PINS = ".hodei-versions"
# The other tasks receive the resolver's output in this directory.
PINS_INPUT = ".hodei-pins"
# Most pins map a package's name to its version. Two kinds of pins have a name that starts with a colon instead. `:HASH` maps the hash of a
# Git URL to a commit. `:nonce` holds a random value that becomes part of the key.
NONCE = ":nonce"
GIT_URL = r"git\+(?P<repository>\w+://[^/\s]*/[^@#;\[\s]+)(@(?P<ref>[^#;\s]+))?"
ENTERED_VARIABLE = "HODEI_VENV_ENTERED"
# An optional file in the cache directory that sets the size limit of the cache in GiB.
LIMIT_FILE = "max-gib"
DEFAULT_CACHE_GIB = 20
KEY_LENGTH = 32
# The maximum number of characters to quote from the installer's output. The message of a declined task is limited to 1,000 bytes.
MAX_MESSAGE = 700
# These variables are part of the key. They affect how packages are built from source, or which packages count as already installed.
BUILD_VARIABLES = ("CC", "CXX", "FC", "CFLAGS", "CXXFLAGS", "CPPFLAGS", "LDFLAGS", "CMAKE_ARGS", "CUDA_HOME", "PYTHONPATH")
SETTINGS = {
    "pip": ["/etc/pip.conf", "/etc/xdg/pip/pip.conf", "~/.pip/pip.conf", "~/.config/pip/pip.conf", "$XDG_CONFIG_HOME/pip/pip.conf"],
    "uv": ["/etc/uv/uv.toml", "/etc/xdg/uv/uv.toml", "~/.config/uv/uv.toml", "$XDG_CONFIG_HOME/uv/uv.toml", "uv.toml", "pyproject.toml"],
}


class Packages(NamedTuple):
    """Describes a virtual environment. The manifest of a map stores it as JSON, so the format must stay compatible."""

    # Each step has the lines of a requirements file for one run of the installer.
    steps: list[list[str]]
    constraints: Sequence[str] = ()
    # Whether the steps pin every dependency to one version.
    locked: bool = False
    # Whether each step also names the index that its packages come from.
    has_sources: bool = False
    installer: str | None = None
    # The time limit for the installation, in seconds.
    timeout: float = 0.0
    # The paths of the client's script in the working directory. Changes to the script do not change the key.
    script: Sequence[str] = ()
    # A random part of the key, which forces a new build.
    nonce: str | None = None
    # A value that becomes the nonce if the cached environment has a package that was built from a directory on the worker.
    revision: str | None = None
    # Whether this task is the resolver, which chooses the pins for the other tasks.
    resolve: bool = False
    # The id of the resolver job.
    resolver: str | None = None
    # The pins, if the client has already downloaded them from the resolver.
    pins: dict[str, str] | None = None
    # Maps a requirement line to a path. The line is installed only if the worker has that path.
    if_present: dict[str, str] | None = None

    def to_json(self) -> dict[str, Any]:
        """Returns the fields for a manifest. Unset fields are omitted, because release 0.5.0 treats any present key as set."""
        return {name: value for name, value in self._asdict().items() if value is not None or name == "installer"}

    @staticmethod
    def from_json(fields: dict[str, Any]) -> "Packages":
        return Packages(**{name: fields[name] for name in Packages._fields if name in fields})


class Unfit(Exception):
    """This worker cannot provide the environment. The message is shown to the user."""


def enter() -> str:
    """Re-executes the runner inside the virtual environment.

    If the process is already inside, returns "". If the environment cannot be provided, returns an error message.
    """
    if os.environ.pop(ENTERED_VARIABLE, None):
        return ""

    with open(DESCRIPTION, "rb") as file:
        packages = Packages.from_json(marshal.loads(file.read()))
    try:
        venv, chosen_versions = _provide_in_time(packages)
    except Unfit as error:
        return str(error)
    except OSError as error:
        return f"the worker cannot install the requirements: {error}"

    if packages.resolve:
        # This task runs no calls. It only records the chosen versions, so that all other tasks install the same ones.
        with open(PINS, "w") as pins:
            pins.writelines(f"{name} {version}\n" for name, version in chosen_versions.items())
        os._exit(0)

    # The new process inherits the lock, which protects the environment from eviction.
    os.set_inheritable(venv.lock, True)

    path = os.path.dirname(venv.python) + os.pathsep + os.environ.get("PATH", os.defpath)
    variables = {**os.environ, "VIRTUAL_ENV": venv.path, "PATH": path, ENTERED_VARIABLE: "1"}
    os.execve(venv.python, [venv.python, "-u", *sys.argv], variables)


def parse_pins(text: str) -> dict[str, str]:
    return dict(map(str.split, text.splitlines()))


def _provide_in_time(wanted: Packages) -> "tuple[Venv, dict[str, str]]":
    """Calls `_provide` under the setup timeout. If the disk is full, evicts all unused environments and tries once more."""

    def stop(number: int, _: object) -> NoReturn:
        if number == signal.SIGALRM:
            raise Unfit(f"the worker did not install the requirements within {wanted.timeout:g} s: pass more as setup_timeout=")
        sys.exit(128 + number)

    handlers = {number: signal.signal(number, stop) for number in (signal.SIGALRM, signal.SIGTERM)}
    signal.setitimer(signal.ITIMER_REAL, wanted.timeout)
    try:
        return _provide(wanted)
    except (Unfit, OSError) as error:
        is_full = "No space left" in str(error) or "uota exceeded" in str(error)
        if not (is_full and _evict(_cache_directory(), 0)):
            raise
        print("the disk is full: removed the unused environments", file=sys.stderr)
        return _provide(wanted)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _provide(wanted: Packages) -> "tuple[Venv, dict[str, str]]":
    """Finds or builds the environment. Returns it, together with the pins that give other tasks the same packages."""
    absent = [line for line, path in (wanted.if_present or {}).items() if not os.path.exists(os.path.expandvars(path))]
    wanted = wanted._replace(steps=[[line for line in step if line not in absent] for step in wanted.steps])

    pins = _commits(wanted) if wanted.resolve else dict(wanted.pins or {})
    if os.path.exists(f"{PINS_INPUT}/0/{PINS}"):
        with open(f"{PINS_INPUT}/0/{PINS}") as file:
            pins = parse_pins(file.read())

    # A cached environment may be outdated although its key is unchanged. In that case, add a nonce to the key to force a new build.
    venv, was_cached = _find_or_build(_at_commits(wanted, pins), pins)
    if not was_cached:
        is_outdated = False
    elif wanted.resolve:
        is_outdated = venv.may_be_outdated()
    else:
        is_outdated = bool(wanted.revision) and venv.has_outside_directory()
    if is_outdated:
        os.close(venv.lock)
        pins[NONCE] = os.urandom(8).hex() if wanted.resolve else str(wanted.revision)
        venv, _ = _find_or_build(_at_commits(wanted, pins), pins)
    return venv, {**pins, **venv.versions()}


def _commits(wanted: Packages) -> dict[str, str]:
    """Resolves the Git branches and tags in the requirements to commits. A failure is ignored, because the installer will report it."""
    import re
    import subprocess

    pins = {}
    for url in re.finditer(GIT_URL, "\n".join(line for step in [*wanted.steps, wanted.constraints] for line in step)):
        ref = os.path.expandvars(url["ref"] or "HEAD")
        if re.fullmatch(r"[0-9a-f]{40}", ref):
            continue

        names = [f"refs/heads/{ref}", f"refs/tags/{ref}^{{}}", f"refs/tags/{ref}", ref]
        command = ["git", "ls-remote", os.path.expandvars(url["repository"]), *names]
        listed = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False).stdout
        commits = {name: commit for commit, name in map(str.split, listed.splitlines())}
        if commit := next(filter(None, map(commits.get, names)), None):
            pins[":" + _hash(url[0])] = commit
    return pins


def _at_commits(wanted: Packages, pins: dict[str, str]) -> Packages:
    import re

    def pinned(url: "re.Match[str]") -> str:
        commit = pins.get(":" + _hash(url[0]))
        return f"git+{url['repository']}@{commit}" if commit else url[0]

    *steps, constraints = ([re.sub(GIT_URL, pinned, line) for line in step] for step in [*wanted.steps, wanted.constraints])
    return wanted._replace(steps=steps, constraints=constraints)


def _find_or_build(wanted: Packages, pins: dict[str, str], *sources: str) -> "tuple[Venv, bool]":
    """Finds the environment in the cache, or builds it. Returns the environment, and whether it was in the cache."""
    cache = _cache_directory()
    uv = _find_uv(wanted)
    inputs = [_inputs(wanted, "uv" if uv else "pip"), wanted.nonce, pins.get(NONCE), *sources]
    versions = {name: version for name, version in pins.items() if not name.startswith(":")}

    venv = Venv(cache, _hash(inputs))
    # If the unpinned environment already has the pinned versions, as on the resolver's worker, use it. Otherwise, add the versions to the
    # key.
    if versions and not (venv.is_ready() and venv.versions() == versions):
        os.close(venv.lock)
        venv = Venv(cache, _hash([inputs, sorted(versions.items())]))

    was_cached = venv.is_ready()
    if not was_cached:
        _build_once(venv, cache, wanted, versions, uv)
    os.utime(venv.ready)

    # If local source files have changed since the build, their new state becomes part of the key.
    if was_cached and (changed := venv.changed_sources()):
        os.close(venv.lock)
        return _find_or_build(wanted, pins, *sources, changed)
    return venv, was_cached


def _build_once(venv: "Venv", cache: str, wanted: Packages, versions: dict[str, str], uv: str | None) -> None:
    """Builds the environment, or waits for the task that is already building it."""
    import fcntl

    with open(venv.path + ".build", "w") as building:
        try:
            fcntl.flock(building, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"waiting for another task that installs the requirements into {venv.path}", file=sys.stderr)
            fcntl.flock(building, fcntl.LOCK_EX)

        if not venv.is_ready():
            limit = _cache_limit(cache)
            venv.build(wanted, versions, uv)
            _evict(cache, limit)


def _find_uv(wanted: Packages) -> str | None:
    """Returns the path of uv, or None to use pip.

    If the user has not chosen an installer, uv is used only if the requirements name their indexes, because uv ignores pip's settings.
    """
    if wanted.installer == "pip" or not (wanted.installer or wanted.has_sources):
        return None
    uv = next(filter(os.path.isfile, (os.path.join(directory, "uv") for directory in os.get_exec_path())), None)
    if not uv and wanted.installer:
        raise Unfit("the worker has no uv in its PATH: install it, or pass installer='pip'")
    return uv


def _hash(value: object) -> str:
    import hashlib

    return hashlib.sha256(value if isinstance(value, bytes) else ascii(value).encode()).hexdigest()[:KEY_LENGTH]


def _hash_file(path: str) -> str:
    import hashlib

    found = hashlib.sha256()
    with open(path, "rb") as file:
        while block := file.read(1 << 20):
            found.update(block)
    return found.hexdigest()


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""


def _inputs(wanted: Packages, installer: str) -> list[object]:
    """Returns the values that make up the key: all that affects an installation, apart from the content of package indexes."""
    prefix = installer.upper() + "_"
    variables = sorted((name, value) for name, value in os.environ.items() if name.startswith(prefix) or name in BUILD_VARIABLES)
    files = [*SETTINGS[installer], os.environ.get(prefix + "CONFIG_FILE", "")]
    settings = [os.fsdecode(_read(os.path.expanduser(os.path.expandvars(path)))) for path in files]
    lines = [[os.path.expandvars(line) for line in step] for step in [*wanted.steps, wanted.constraints]]

    # Collect the lines that may name local files: requirements, the installer's variables and its settings.
    file_references = [line for step in lines for line in step]
    # Skip the variables for the installer's cache and log, which change with every run.
    file_references += [f"{name} {value}" for name, value in variables if name.startswith(prefix) and not name.endswith(("_DIR", "_LOG"))]
    file_references += [line for text in settings for line in text.splitlines() if line.lstrip().startswith(("find", "constraint"))]

    platform = [os.path.realpath(sys.executable), sys.version, sys.platform, os.uname().machine, _read("/etc/os-release")]
    named: dict[str, bool] = {}
    local = list(_local_files(file_references, named))
    if projects := tuple(os.path.abspath(path) + os.sep for path, is_project in named.items() if is_project and not os.path.isabs(path)):
        # Building a sent project may read any file of the job. The script and notebooks are left out, because they change all the time.
        others = (file for file in _files_below(".", False, False) if not os.path.abspath(file).startswith(projects))
        local += [(file, _hash_file(file)) for file in others if not (file.endswith(".ipynb") or file[2:] in wanted.script)]
    return [lines, wanted.locked, installer, variables, settings, platform, os.getuid(), local]


def _local_files(lines: list[str], seen: dict[str, bool]) -> Iterator[object]:
    """Yields the state of each local file that these lines refer to: packages, directories of wheels and nested requirements files.

    `seen` collects the visited paths. It maps each path to whether the path is a project directory that the installer builds.
    """
    for line in lines:
        for path, is_search in _paths_in(line):
            # A name such as `numpy` never means a directory.
            is_directory = os.path.isdir(path) and (is_search or "/" in path or path.startswith(".")) and path.strip("/")
            if path in seen or not (is_directory or os.path.isfile(path)):
                continue

            seen[path] = bool(is_directory) and not is_search
            files = _files_below(path, only_packages=is_search, is_built=True) if is_directory else [path]
            for file in files:
                found = os.stat(file)
                # Hash the job's own files, because their mtimes vary. Use the size and mtime of other files, which may be too large to read
                # for each task.
                yield file, (found.st_size, found.st_mtime_ns) if os.path.isabs(file) else _hash_file(file)

            if path.endswith((".txt", ".in")):
                yield from _local_files(os.fsdecode(_read(path)).splitlines(), seen)


def _paths_in(line: str) -> Iterator[tuple[str, bool]]:
    """Yields each part of a line that may be a path, and whether the line is a `find-links` option."""
    import re
    import shlex
    from urllib.parse import unquote

    try:
        words = [line.partition(" ;")[0], *shlex.split(line)]
    except ValueError:
        words = line.split()
    is_search = bool(re.match(r"\s*(-f|(--|\w+_)?find.links)", line, re.IGNORECASE))

    for word in words:
        # Strip a leading option, and trailing extras, markers and fragments.
        path = re.sub(r"^(--[\w-]+=|-[frc])|[\[;#].*", "", word)
        if "file:" in path:
            path = unquote(re.sub(r".*file:(//)?", "", path))
        yield path, is_search


def _files_below(directory: str, only_packages: bool, is_built: bool) -> Iterator[str]:
    """Yields the files below a directory, except Hodei's own files and build artifacts."""
    for top, directories, names in os.walk(directory):
        artifacts = ("__pycache__", ".git", ".venv", *(["build"] if is_built and top == directory else []))
        kept = (name for name in directories if not (name in artifacts or name.startswith(".hodei-") or name.endswith(".egg-info")))
        directories[:] = [] if only_packages else sorted(kept)
        for name in sorted(names):
            is_wanted = name.endswith((".whl", ".tar.gz", ".zip")) if only_packages else not name.startswith(".hodei-")
            if is_wanted and os.path.isfile(os.path.join(top, name)):
                yield os.path.join(top, name)


class Venv:
    """An environment in the cache. It cannot be evicted until the descriptor `lock` is closed.

    If `exclusive` is set, the lock is exclusive. The constructor then raises `BlockingIOError` if another process uses the environment.
    """

    def __init__(self, cache: str, key: str, *, exclusive: bool = False) -> None:
        import fcntl

        self.path = os.path.join(cache, key)
        self.python = os.path.join(self.path, "bin", "python")
        self.ready = os.path.join(self.path, "ready")
        self.sources = os.path.join(self.path, "sources")

        while True:
            self.lock = os.open(self.path + ".lock", os.O_RDWR | os.O_CREAT, 0o600)
            try:
                fcntl.flock(self.lock, fcntl.LOCK_EX | fcntl.LOCK_NB if exclusive else fcntl.LOCK_SH)
                # An eviction may have deleted the lock file in the meantime. In that case, retry with a new one.
                if os.path.samestat(os.fstat(self.lock), os.stat(self.path + ".lock")):
                    return
            except FileNotFoundError:
                pass
            except OSError:
                os.close(self.lock)
                raise
            os.close(self.lock)

    def is_ready(self) -> bool:
        return os.path.exists(self.ready) and os.path.exists(self.python)

    def versions(self) -> dict[str, str]:
        return parse_pins(_read(self.ready).decode().partition("\n")[2])

    def build(self, wanted: Packages, pins: dict[str, str], uv: str | None) -> None:
        """Creates the environment, and installs the requirements. A failure removes the environment again."""
        print(f"installing the requirements into {self.path} with {'uv' if uv else 'pip'}", file=sys.stderr)
        self.remove()
        try:
            failure = "the worker cannot create a virtual environment (Debian needs python3-venv)"
            _run([sys.executable, "-m", "venv", *(["--without-pip"] if uv else []), self.path], failure)

            before = self._installed()
            constraints = [*wanted.constraints, *(f"{name}=={version}" for name, version in pins.items() if not version.startswith("@"))]
            for step in filter(None, wanted.steps):
                self._install(step, constraints, ["--no-deps"] if wanted.has_sources else [], uv)

            versions = {name: version for name, version in sorted(self._installed().items()) if before.get(name) != version}
            for name, pinned in pins.items():
                if versions.get(name, pinned) != pinned:
                    raise Unfit(f"the worker got {name} {versions[name]}, and other tasks have {pinned}: name a commit in requirements=")

            self._record_sources()
            self._mark_ready(versions)
        except BaseException:
            self.remove()
            raise

    def _record_sources(self) -> None:
        urls = self._local_sources()
        with open(self.sources, "w", encoding="utf-8") as file:
            print(_hash(list(_local_files(urls, {}))), *urls, sep="\n", file=file)

    def _mark_ready(self, versions: dict[str, str]) -> None:
        """Writes the file `ready`. It appears only after all installed files are on disk."""
        files = (os.path.join(top, name) for top, _, names in os.walk(self.path) for name in names)
        with open(self.ready + ".new", "w") as file:
            print(sum(os.lstat(path).st_size for path in files), *map(" ".join, versions.items()), sep="\n", file=file)
        os.sync()
        os.rename(self.ready + ".new", self.ready)

    def _install(self, lines: list[str], constraints: list[str], flags: list[str], uv: str | None) -> None:
        if uv:
            # Without `--reinstall`, uv would reuse its cached wheel of a directory whose modules have changed.
            command = [uv, "pip", "install", "--python", self.python, "--reinstall", "--compile-bytecode", "--no-progress", "--color=never"]
        else:
            # Run pip's script, because with `-m pip` the sent modules could shadow those of the standard library.
            pip = os.path.join(self.path, "bin", "pip")
            command = [self.python, pip, "install", "--no-input", "--disable-pip-version-check", "--progress-bar=off"]

        # These files must be in the job's directory, because the paths in them are relative to it.
        for option, name, content in (("-r", ".hodei-requirements.txt", lines), ("-c", ".hodei-constraints.txt", constraints)):
            if content:
                with open(name, "w", encoding="utf-8") as file:
                    file.write("\n".join(content))
                command += [option, name]
        _run(command + flags, "the worker cannot install the requirements")

    def _packages(self) -> Iterator[tuple[str, str, dict[str, Any]]]:
        """Yields the name, version and source of each installed package. The source is empty for a package from an index."""
        import glob
        import json

        for directory in glob.glob(f"{glob.escape(self.path)}/lib/*/site-packages"):
            for name, (version, metadata) in distributions(directory).items():
                yield name, version, json.loads(_read(f"{metadata}/direct_url.json") or "{}")

    def _installed(self) -> dict[str, str]:
        """Returns the version of each package from an index, and `@COMMIT` for each package from a repository."""
        known = (package for package in self._packages() if not package[2] or "vcs_info" in package[2])
        return {name: f"@{source['vcs_info']['commit_id']}" if source else version for name, version, source in known}

    def _local_sources(self) -> list[str]:
        """Returns the URLs of the packages that were installed from local files outside the job's directory. Dependencies count too."""
        from urllib.parse import unquote

        urls = (source.get("url", "") for _, _, source in self._packages() if "vcs_info" not in source)
        return sorted(url for url in urls if url.startswith("file:") and os.getcwd() + os.sep not in unquote(url) + os.sep)

    def changed_sources(self) -> str:
        """Returns the current hash of the local source files if they have changed since the build. Otherwise, returns an empty string."""
        built, *urls = _read(self.sources).decode().splitlines() or [""]
        return state if urls and (state := _hash(list(_local_files(urls, {})))) != built else ""

    def has_outside_directory(self) -> bool:
        """Whether a package was built from a directory on the worker. Such a build may read any file."""
        outside = _read(self.sources).decode().splitlines()[1:]
        return any("dir_info" in source and source["url"] in outside for _, _, source in self._packages())

    def may_be_outdated(self) -> bool:
        """Returns whether a package came from a source that can change under the same URL, such as a Git branch or `main.zip`."""
        for _, version, source in self._packages():
            if repository := source.get("vcs_info"):
                if not repository["commit_id"].startswith(repository.get("requested_revision") or "HEAD"):
                    return True
            elif source and not source["url"].startswith("file:") and version.partition("+")[0] not in source["url"]:
                return True
        return self.has_outside_directory()

    def remove(self) -> None:
        import shutil

        if os.path.exists(self.ready):
            os.remove(self.ready)
        shutil.rmtree(self.path, ignore_errors=True)


def _run(command: list[str], failure: str) -> None:
    """Runs a command, and copies its output to the task's log. If it fails, raises `Unfit` with `failure` and the end of the output."""
    import subprocess
    from collections import deque

    last: deque[str] = deque(maxlen=30)
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        try:
            for line in (line.decode(errors="replace") for line in process.stdout or ()):
                print(line, end="", file=sys.stderr)
                last.append(line.strip())
        except BaseException:
            process.kill()
            raise

    if process.returncode:
        # Quote from the first error line. pip starts that line with "error", and uv with a multiplication sign.
        first = next((at for at, line in enumerate(last) if line.lower().startswith(("error", "\N{MULTIPLICATION SIGN}"))), 0)
        text = " ".join(filter(None, list(last)[first:])) or f"{os.path.basename(command[0])} ended with status {process.returncode}"
        half = MAX_MESSAGE // 2
        raise Unfit(f"{failure}: {text if len(text) <= MAX_MESSAGE else f'{text[:half]} ... {text[-half:]}'}")


def _cache_directory() -> str:
    """Returns the directory for the cache. It must outlive the job, and no other user may be able to write to it."""
    home = os.path.realpath(os.path.expanduser("~"))
    # If the user has no home, the agent sets HOME to the parent of the working directory. That directory is deleted with the job.
    places = [] if home == os.path.dirname(os.getcwd()) else [os.path.join(home, ".cache", "hodei", "venvs")]
    places.append(os.path.join(os.environ.get("TMPDIR", "/tmp"), f"hodei-venvs-{os.getuid()}"))

    for place in places:
        try:
            os.makedirs(place, 0o700, exist_ok=True)
            found = os.lstat(place)
        except OSError:
            continue
        if found.st_uid == os.getuid() and not found.st_mode & 0o022 and os.access(place, os.W_OK):
            return place
    raise Unfit(f"the job's user has no directory of its own for virtual environments: tried {' and '.join(places)}")


def _cache_limit(cache: str) -> float:
    path = os.path.join(cache, LIMIT_FILE)
    try:
        return float(_read(path) or DEFAULT_CACHE_GIB) * (1 << 30)
    except ValueError:
        raise Unfit(f"{path} on the worker must contain a number") from None


def _list_by_last_use(cache: str) -> "list[tuple[int, int, str]]":
    """Returns the time of the last use, the size and the key of each environment, oldest first.

    An unfinished build has the time and size zero, and so comes first.
    """
    # Skip the shorter keys of release 0.4.0, because that release does not lock an environment while using it.
    keys = (name[:KEY_LENGTH] for name in os.listdir(cache) if name[KEY_LENGTH:] == ".lock")

    environments = []
    for key in keys:
        ready_file = os.path.join(cache, key, "ready")
        try:
            environments.append((os.stat(ready_file).st_mtime_ns, int(_read(ready_file).partition(b"\n")[0]), key))
        except (OSError, ValueError):
            environments.append((0, 0, key))
    return sorted(environments)


def _evict(cache: str, limit: float) -> bool:
    """Frees space in the cache, and returns whether anything was removed.

    Interrupted builds are always removed. Then the least recently used environments are removed until the cache fits into `limit` bytes. An
    environment that is in use stays.
    """
    environments = _list_by_last_use(cache)
    total_bytes = sum(size for _, size, _ in environments)
    has_removed = False
    for _, size, key in environments:
        # An unfinished build is listed with the size zero.
        is_finished = size != 0
        if is_finished and total_bytes <= limit:
            break

        try:
            venv = Venv(cache, key, exclusive=True)
        except BlockingIOError:
            # A process is using or building this environment.
            continue

        # An environment that was unfinished during the listing may be ready by now. Keep it in that case.
        if is_finished or not venv.is_ready():
            venv.remove()
            for path in filter(os.path.exists, (venv.path + ".build", venv.path + ".lock")):
                os.remove(path)
            total_bytes -= size
            has_removed = True
        os.close(venv.lock)
    return has_removed
