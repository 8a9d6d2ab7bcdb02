"""Finds the sent symbolic links that would dangle in a job's directory. A link is sent as a link, without its target."""

import os
from collections import deque
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from ..api._connection import log

# Linux gives up on a path after following this many links.
MAX_FOLLOWED_LINKS = 40
ADVICE = "to send the content, copy the directory with `cp -rL`, and send the copy"


def warn_of_dangling(files: Mapping[str, Path]) -> None:
    if links := dangling(files):
        log.warning("hodei: links whose targets are not sent: %d, such as %s; %s", len(links), links[0], ADVICE)


def dangling(files: Mapping[str, Path]) -> list[str]:
    """Returns the places of the links whose targets are not sent. `files` maps each place to the client's file."""
    targets = {place: os.readlink(path) for place, path in files.items() if path.is_symlink()}
    if not targets:
        return []

    # The directory of a sent package has no entry of its own.
    places = {*files, *(place.partition("/")[0] for place in files)}
    return sorted(link for link in targets if not _resolves(link, targets, places))


def _resolves(link: str, targets: Mapping[str, str], places: set[str]) -> bool:
    resolved: list[str] = []
    remaining = deque(PurePosixPath(link).parts)
    followed = 0

    while remaining and followed <= MAX_FOLLOWED_LINKS:
        name = remaining.popleft()
        place = "/".join([*resolved, name])
        if name == ".." and resolved:
            resolved.pop()
        elif place in targets:
            remaining.extendleft(reversed(PurePosixPath(targets[place]).parts))
            followed += 1
        elif place in places:
            resolved.append(name)
        else:
            return False
    return not remaining
