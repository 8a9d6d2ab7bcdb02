"""Reads the option `requirements` on the client, so that workers need none of the requirements files."""

import codecs
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from urllib.parse import unquote, urlsplit

from .._errors import ConfigError
from ..api import _options
from ..api._connection import Json
from ..api._options import CallOptions
from ..worker._venvs import Packages
from ._sent import Sent

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

DEFAULT_SETUP_TIMEOUT = 1800.0
EXPORT_TIMEOUT = 120.0
PROJECT_FILE = re.compile(r"(?P<path>(.*[/\\])?(uv\.lock|pyproject\.toml))(\[(?P<extras>.*)\])?")
INCLUDE = re.compile(r"(?P<option>--requirement|--constraint|-r|-c)[\s=]*(?P<quote>['\"]?)(?P<path>.+)(?P=quote)")
NAME = re.compile(r"\s*(?P<name>[\w.-]*)\s*(\[(?P<extras>[^]]*)\])?")
ABSOLUTE_PATH = re.compile(r"([^@/]*@\s*)?(?P<path>(file:)?/.*?)(\[[^]]*\])?(\s*;.*|\s+--.*|#.*)?")
ARCHIVES = (".whl", ".zip", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")
FILE_URL = re.compile(r"([\w.-]+\s*(?P<extras>\[[^]]*\])?\s*@\s*)?file://(?P<path>/[^\s#]*)(#sha\d+=\w+)?(?P<rest>\s+(;|--hash).*)?")
EDITABLE = re.compile(r"(-e|--editable)[\s=]*(?P<source>.*)")
# Lock files in formats that are not supported. These names are always rejected.
OTHER_LOCK_FILES = ("poetry.lock", "Pipfile", "Pipfile.lock", "pdm.lock", "pixi.lock", "pylock.toml", "conda-lock.yml", "environment.yml")
# A name with one of these suffixes is rejected only if such a file exists. It could also be a package, such as `flufl.lock`.
OTHER_FORMATS = (".lock", ".toml", ".yml", ".yaml", ".json")
# Hodei's own packages. A worker needs them only if a call submits jobs itself.
CLIENT_PACKAGES = ("hodei", "hodei-bin")


def read(options: CallOptions, sent: Sent, earlier: Packages | None) -> Packages | None:
    """Returns the packages to install, or None if there are no requirements. For a retry, the options override `earlier`."""
    earlier = earlier or Packages([])
    found = _read(_options.as_list(options["requirements"]), sent) if "requirements" in options else earlier

    installer = options.get("installer", earlier.installer)
    if installer not in (None, "pip", "uv"):
        raise ValueError(f"installer: expected 'pip' or 'uv', not {installer!r}")
    timeout = setup_seconds(options.get("setup_timeout", earlier.timeout or None))
    return found._replace(installer=installer, timeout=timeout) if any(found.steps) else None


def of_lines(lines: list[str]) -> Packages:
    return Packages([lines], locked=any("--hash" in line for line in lines))


def builds_unsent_directory(packages: Packages) -> bool:
    """Returns whether a requirement is the absolute path of a directory.

    The client does not send that directory, so each worker builds the package from that path on its own file system.
    """
    paths = (ABSOLUTE_PATH.fullmatch(line) for step in packages.steps for line in step)
    return any(found and not found["path"].endswith(ARCHIVES) and found.string not in (packages.if_present or {}) for found in paths)


def setup_seconds(given: object) -> float:
    if isinstance(given, timedelta):
        given = given.total_seconds()
    elif isinstance(given, str) and (seconds := _options.parse_seconds(given)):
        given = seconds
    if given is not None and not (isinstance(given, int | float) and 0 < given <= 7 * _options.SECONDS["d"]):
        raise ValueError("setup_timeout: expected seconds, a timedelta or a string such as '30m', above zero and at most 7 days")
    return float(given or DEFAULT_SETUP_TIMEOUT)


def _read(given: list[object], sent: Sent) -> Packages:
    """Reads the entries of `requirements`: either one project file, or any number of requirements and requirements files."""
    if wrong := [item for item in given if not isinstance(item, str | os.PathLike)]:
        raise TypeError(f"requirements: expected strings or a path, not {type(wrong[0]).__name__}")
    items = [str(item) for item in given]

    if project := next(filter(None, map(PROJECT_FILE.fullmatch, items)), None):
        if len(items) > 1:
            raise ValueError(f"requirements: {project['path']} cannot be combined with other requirements")
        path = Path(project["path"]).expanduser()
        extras = re.findall(r"[\w.-]+", project["extras"] or "")
        return _lock(path, extras, sent) if path.name == "uv.lock" else of_lines(_for_workers(_dependencies(path, extras), sent))

    # Each line is paired with whether it is a constraint.
    found: list[tuple[bool, str]] = []
    for item in items:
        _check_format(item)
        is_file = item.endswith((".txt", ".in")) and not item.lstrip().startswith("-") and "://" not in item
        found += _file(Path(item).expanduser(), False, (), sent) if is_file else _expand(item, None, False, (), sent)

    lines = _for_workers([line for is_constraint, line in found if not is_constraint], sent)
    constraints = [line for is_constraint, line in found if is_constraint]
    if_present = {line: file for line in lines if (file := _client_path(line))}
    return of_lines(lines)._replace(constraints=constraints, if_present=if_present or None)


def _check_format(item: str) -> None:
    path = os.path.expanduser(item)
    is_known = os.path.basename(path) in OTHER_LOCK_FILES and not item.lstrip().startswith("-")
    if is_known or (item.endswith(OTHER_FORMATS) and os.path.isfile(path)):
        formats = "requirements.txt, pyproject.toml or uv.lock"
        raise ValueError(f"requirements: {item} is a lock or project file of an unknown format; export it as {formats}")


def _for_workers(lines: list[str], sent: Sent) -> list[str]:
    """Rewrites requirement lines for workers. Sent files get relative paths, and an editable install of Hodei is dropped."""
    lines = [line for line in (_with_sent_file(line, sent) for line in lines) if not _is_editable_client(line)]
    if any(map(EDITABLE.fullmatch, lines)):
        raise ValueError("requirements: an editable install would refer to the directory of one task; leave out -e")
    return lines


def _with_sent_file(line: str, sent: Sent) -> str:
    """Replaces a `file://` URL, as `pip freeze` writes it, with a relative path if the file is sent."""
    if found := FILE_URL.fullmatch(line):
        for place in sent.places(unquote(found["path"])):
            if place in sent.files and place.endswith(ARCHIVES):
                return f"./{place}{found['extras'] or ''}{found['rest'] or ''}"
    return line


def _is_editable_client(line: str) -> bool:
    if not (editable := EDITABLE.fullmatch(line)):
        return False
    source = editable["source"]
    is_own_directory = os.path.realpath(source.removeprefix("file://")) == str(Path(__file__).resolve().parents[2])
    return is_own_directory or _name(source.partition("#egg=")[2]) in CLIENT_PACKAGES


def _client_path(line: str) -> str | None:
    """If the line installs Hodei's own package from an absolute path, returns that path. Otherwise, returns None.

    `pip freeze` writes such lines. The client cannot know whether a worker has the path too.
    """
    if not (local := ABSOLUTE_PATH.fullmatch(line)):
        return None
    path = local["path"]
    name = _name(line) if local[1] else _name(re.split(r"-\d", os.path.basename(path))[0])
    if name not in CLIENT_PACKAGES:
        return None
    return unquote(urlsplit(path).path) if path.startswith("file:") else path


def _content(path: Path) -> str:
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        raise FileNotFoundError(f"requirements: {path} does not exist") from None
    # PowerShell writes UTF-16.
    return content.decode("utf-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig", "replace")


def _lines(text: str) -> list[str]:
    """Returns the logical lines of a requirements file, with comments removed and continuations joined."""
    joined = re.sub(r"\\\r?\n", "", re.sub(r"(?m)^\s*#.*", "", text))
    return [line for line in (re.sub(r"\s#.*", "", line).strip() for line in joined.splitlines()) if line]


def _file(path: Path, is_constraint: bool, including: tuple[Path, ...], sent: Sent) -> Iterator[tuple[bool, str]]:
    if path.resolve() in including:
        raise ValueError(f"requirements: {path} includes itself")
    return _expand(_content(path), path.parent, is_constraint, (*including, path.resolve()), sent)


def _expand(text: str, directory: Path | None, is_constraint: bool, including: tuple[Path, ...], sent: Sent) -> Iterator[tuple[bool, str]]:
    """Yields each line of `text`, paired with whether it is a constraint. Lines with `-r` or `-c` are replaced by the included file.

    An included file may be missing on the client. If its name is an absolute path or a URL, or contains a variable, the line is left for
    the worker to resolve. Otherwise, this raises `FileNotFoundError`.
    """
    for line in _lines(text):
        if not (include := INCLUDE.fullmatch(line)):
            # An option applies to the whole installation, so it is never a constraint.
            yield is_constraint and not line.startswith("-"), line
            continue

        name = include["path"]
        candidates = [directory / name, sent.origin(name)] if directory else [sent.origin(name), Path(name)]
        if path := next((path for path in candidates if path and path.is_file()), None):
            yield from _file(path, include["option"] in ("-c", "--constraint"), including, sent)
        elif os.path.isabs(name) or "://" in name or "${" in name:
            yield False, line
        else:
            raise FileNotFoundError(f"requirements: {(directory or Path()) / name} does not exist")


def _toml(path: Path) -> Json:
    try:
        return tomllib.loads(_content(path))
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"requirements: {path} is not valid TOML: {error}") from None


def _name(requirement: str) -> str:
    found = NAME.match(requirement)
    return re.sub(r"[-_.]+", "-", found["name"]).lower() if found else ""


def _dependencies(path: Path, extras: list[str]) -> list[str]:
    """Returns the dependencies that a pyproject.toml lists, including those of the extras."""
    content = _toml(path)
    project = content.get("project")
    uv = content.get("tool", {}).get("uv", {})
    if not project or "dependencies" in project.get("dynamic", []):
        raise ValueError(f"requirements: {path} does not list its dependencies in [project]; export them to a requirements file")

    lines = [*project.get("dependencies", []), *_extra_dependencies(path, project, extras)]

    # A project lists Hodei for its client, and workers do not need it.
    lines = [line for line in lines if _name(line) not in CLIENT_PACKAGES]

    has_indexes = uv.keys() & {"index", "index-url", "extra-index-url", "find-links"}
    has_sources = set(map(_name, uv.get("sources", {}))) & set(map(_name, lines))
    if has_indexes or has_sources:
        raise ValueError(f"requirements: {path} names sources for uv, which an installer would look for in its default index; pass uv.lock")
    return lines


def _extra_dependencies(path: Path, project: Json, extras: list[str]) -> Iterator[str]:
    """Yields the dependencies of a project's extras. An extra can include others by naming the project itself, as in `app[gpu]`."""
    optional = {_name(name): lines for name, lines in project.get("optional-dependencies", {}).items()}
    wanted = [_name(extra) for extra in extras]

    # The list grows during the loop.
    for extra in wanted:
        if extra not in optional:
            raise ValueError(f"requirements: {path} has no extra {extra!r}")
        for line in optional[extra]:
            if _name(line) != _name(project.get("name", "")):
                yield line
            elif itself := NAME.match(line):
                included = map(_name, re.findall(r"[\w.-]+", itself["extras"] or ""))
                wanted += [other for other in included if other not in wanted]


def _lock(path: Path, extras: list[str], sent: Sent) -> Packages:
    """Turns a uv.lock into installation steps, one for each package source.

    One step is not enough, because an installer applies the index and the hash checking to a whole requirements file.
    """
    packages = _toml(path).get("package", [])
    steps: dict[tuple[str, bool], list[str]] = {}
    for line in _lines(_export(path, extras, "--locked")):
        word = line.split()[0]
        hashes = re.findall(r"--hash=(\S+)", line)
        same = [it for it in packages if word == f"{it['name']}=={it.get('version')}" and "registry" in it["source"]]
        # Platforms may get the same version from different indexes. The hash tells which entry this line belongs to.
        same = [package for package in same if hashes and hashes[0] in str(package)] or same
        source = _index(same[0]["source"]["registry"], path.parent, sent) if same else ""

        if word.startswith(("./", "../", "/", "file:")):
            line = _local(line, path.parent, packages, sent)
        # Skip editable packages: they are the user's own modules, which `send` delivers.
        if line and not line.startswith("-"):
            steps.setdefault((source, "--hash" in line), source.splitlines()).append(line)
    return Packages(list(steps.values()), locked=True, has_sources=True)


def _export(path: Path, extras: list[str], mode: str) -> str:
    """Returns the output of `uv export` for a lock file. `mode` is `--locked` or `--frozen`."""
    search_path = os.environ.get("PATH", os.defpath)
    uv = shutil.which("uv", path=os.pathsep.join([sysconfig.get_path("scripts"), search_path])) or os.getenv("UV")
    if not uv:
        raise ConfigError(f"requirements: {path} needs uv in the client's PATH")

    # Without `requires-python`, uv checks the lock file against the first Python in PATH that is in no virtual environment.
    env = {**os.environ, "PATH": os.pathsep.join([str(Path(sys.executable).resolve().parent), search_path])}
    command = [uv, "export", mode, "--offline", "--no-default-groups", "--no-emit-project", "--color=never"]
    command += [f"--extra={extra}" for extra in extras]
    try:
        done = subprocess.run(
            command, cwd=path.parent, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=EXPORT_TIMEOUT, check=False
        )
    except subprocess.TimeoutExpired:
        raise ConfigError(f"requirements: uv did not export {path} within {EXPORT_TIMEOUT:g} s") from None

    if done.returncode and b"needs to be updated" in done.stderr:
        raise ValueError(f"requirements: {path} does not match its pyproject.toml: run `uv lock`")
    if done.returncode and mode == "--locked":
        # uv cannot always check a lock file offline.
        return _export(path, extras, "--frozen")
    if done.returncode:
        raise ValueError(f"requirements: uv cannot export {path}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout.decode()


def _on_worker(path: str, directory: Path, sent: Sent) -> str:
    """Returns the path by which a worker reaches a file of the client.

    If the file is sent, the path is relative. Otherwise, it is the client's absolute path, which must be on a shared file system.
    """
    full = os.path.abspath(directory / path)
    return next((f"./{place}" for place in sent.places(full)), full)


def _index(registry: str, directory: Path, sent: Sent) -> str:
    if "://" in registry:
        return f"--index-url {registry}"
    return f"--no-index\n--find-links {shlex.quote(_on_worker(registry, directory, sent))}"


def _local(line: str, directory: Path, packages: list[Json], sent: Sent) -> str:
    """Rewrites a line that names a local wheel or directory. If the line names an unsent copy of Hodei, returns an empty string."""
    given, rest = re.split(r"(?= ;|\s+--hash|$)", line, maxsplit=1)
    full = os.path.abspath(directory / given.removeprefix("file://"))
    for package in (package for package in packages if package["name"] in CLIENT_PACKAGES):
        if not sent.places(full) and full in [os.path.abspath(directory / place) for place in package["source"].values()]:
            return ""
    return _on_worker(full, directory, sent) + rest
