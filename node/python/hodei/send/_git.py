"""Reads which files a Git repository tracks, and where its exclude files are. Git does not have to be installed."""

import os
import re
import struct
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

# The size of the stat data that starts an index entry: times, device, inode, mode, owner and size.
STAT_SIZE = 40
HAS_MORE_FLAGS = 0x4000


class Repository(NamedTuple):
    files: set[Path]
    # The directories that contain tracked files.
    directories: set[Path]
    # The exclude files in increasing order of precedence.
    exclude_files: list[Path]


def repository(top: Path) -> Repository | None:
    """Reads the repository whose top level is this directory. Returns None if there is none."""
    own = top / ".git"
    if not own.exists():
        return None

    # In a submodule or a linked worktree, `.git` is a file that contains the path of the real Git directory.
    if own.is_file():
        own = top / _text(own).removeprefix("gitdir:").strip()
    # A linked worktree shares the configuration of the main repository. Its file `commondir` has the path of the main Git directory.
    shared = own / _text(own / "commondir").strip()

    hash_size = 32 if _setting(shared / "config", "objectformat") == "sha256" else 20
    try:
        files = {top / os.fsdecode(name) for name in _paths_in_index(own / "index", hash_size)}
    except (IndexError, ValueError, struct.error):
        raise ValueError(f"send: {own / 'index'} is not an index of Git that this package can read") from None

    directories = {directory for parent in {file.parent for file in files} for directory in (parent, *parent.parents)}
    return Repository(files, directories, [top / _users_exclude_file(top, shared / "config"), shared / "info" / "exclude"])


def _text(file: Path) -> str:
    return os.fsdecode(file.read_bytes()) if os.path.isfile(file) else ""


def _setting(file: Path, key: str) -> str | None:
    """Returns the last value of a key in a Git configuration file, regardless of its section."""
    values: list[str] = re.findall(rf"^\s*{key}\s*=(.*)", _text(file), re.IGNORECASE | re.MULTILINE)
    return values[-1].strip().strip('"') if values else None


def _users_exclude_file(top: Path, local: Path) -> Path:
    """Returns the path in `core.excludesFile`. Asks Git first, because only Git follows the includes in its configuration."""
    environment = {name: value for name, value in os.environ.items() if name != "GIT_DIR"}
    with suppress(OSError, subprocess.SubprocessError):
        command = ["git", "config", "--path", "core.excludesFile"]
        asked = subprocess.run(command, cwd=top, env=environment, stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=30)
        return Path(os.fsdecode(asked.stdout.strip()))

    # Git is missing or has no such setting, so read the usual configuration files.
    home = Path(os.path.expanduser("~"))
    directory = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config") / "git"
    settings = (_setting(file, "excludesfile") for file in (local, home / ".gitconfig", directory / "config", Path("/etc/gitconfig")))
    return next((Path(os.path.expanduser(value)) for value in settings if value is not None), directory / "ignore")


def _paths_in_index(file: Path, hash_size: int) -> list[bytes]:
    """Returns the paths in an index file. The manual page `gitformat-index` describes the format."""
    if not file.is_file():
        return []

    # The file starts with a header of 12 bytes, and ends with a checksum.
    data = file.read_bytes()[:-hash_size]
    magic, version, count = struct.unpack_from(">4sII", data)
    if magic != b"DIRC" or version not in (2, 3, 4):
        raise ValueError

    paths = []
    path = b""
    offset = 12
    for _ in range(count):
        # An entry has stat data, a hash, two or four bytes of flags, and the path.
        start = offset
        offset += STAT_SIZE + hash_size
        (flags,) = struct.unpack_from(">H", data, offset)
        offset += 4 if flags & HAS_MORE_FLAGS else 2

        if version == 4:
            # The path is stored as the number of bytes to drop from the previous path, and the bytes to append.
            dropped, offset = _varint(data, offset)
            end = data.index(0, offset)
            path = path[: len(path) - dropped] + data[offset:end]
            offset = end + 1
        else:
            # NUL bytes pad the entry to a multiple of eight.
            end = data.index(0, offset)
            path = data[offset:end]
            offset = end + 8 - (end - start) % 8
        paths.append(path)

    # A split index stores further paths in a shared file.
    return paths + _shared_paths(file, data, offset, hash_size)


def _shared_paths(file: Path, data: bytes, at: int, hash_size: int) -> list[bytes]:
    """Returns the paths that a split index keeps in its shared index. The extensions of the index start at the offset `at`."""
    paths = []
    while at < len(data):
        name, size = struct.unpack_from(">4sI", data, at)
        content = data[at + 8 : at + 8 + size]
        at += 8 + size

        # A split index stores most entries in a second file, the shared index. Its `link` extension has the hash that names that file,
        # followed by a bitmap of the shared entries that are deleted.
        if name == b"link" and file.name == "index":
            shared = _paths_in_index(file.with_name(f"sharedindex.{content[:hash_size].hex()}"), hash_size)
            deleted = set(_set_bits(content[hash_size:]))
            paths += [path for position, path in enumerate(shared) if position not in deleted]
    return paths


def _varint(data: bytes, at: int) -> tuple[int, int]:
    number = data[at] & 127
    while data[at] > 127:
        at += 1
        number = (number + 1) << 7 | data[at] & 127
    return number, at + 1


def _set_bits(bitmap: bytes) -> Iterator[int]:
    """Yields the positions of the set bits in an EWAH bitmap.

    Each marker word describes a run of all-zero or all-one words, and counts the literal words that follow it.
    """
    count = int.from_bytes(bitmap[4:8], "big")
    words = iter(struct.unpack_from(f">{count}Q", bitmap, min(8, len(bitmap))))
    at = 0
    for marker in words:
        run = 64 * (marker >> 1 & 0xFFFFFFFF)
        yield from range(at, at + run * (marker & 1))
        at += run
        for _, word in zip(range(marker >> 33), words, strict=False):
            yield from (at + bit for bit in range(64) if word >> bit & 1)
            at += 64
