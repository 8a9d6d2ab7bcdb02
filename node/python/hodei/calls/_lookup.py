"""Finds an existing map on the cluster, checks who owns it, and loads its rounds."""

from .._errors import NotAllowed, NotFound, Untrusted
from ..api import _jobs, _options, _search
from ..api._connection import Connection, Json, log
from ..api._deadline import Deadline
from . import _manifest
from ._batch import Batch
from ._manifest import Manifest
from ._rounds import MAP_LABEL, ROUND_LABEL, Round


def find_map(connection: Connection, name: str, trust: bool) -> Json:
    """Returns one array of the map that `name` refers to.

    `name` is an id, or the name of a map. For a name, the caller's newest map is chosen. If the caller has none and `trust` is set, another
    user's map is chosen.
    """
    if _options.is_id(name) and (info := _job_if_exists(connection, name)):
        if info.get("redacted"):
            raise NotAllowed(f"{info['id']} is private to {_owner(info)}", code="not_allowed")
        if _is_map(info):
            return info

    # Jobs are listed newest first. Look for the caller's newest first round, because a retry does not make an old map newer. If all first
    # rounds were deleted, use the newest retry.
    own_map = None
    foreign_map = None
    for info in filter(_is_map, connection.pages("/jobs", name=name)):
        if info["submitted_by"] != connection.caller:
            foreign_map = foreign_map or info
        elif _is_first_round(info):
            own_map = info
            break
        else:
            own_map = own_map or info

    if own_map:
        if foreign_map and foreign_map["created_at"] > own_map["created_at"]:
            log.warning("hodei: %r means your own map; %s has a newer one of that name", name, _owner(foreign_map))
        return own_map

    if foreign_map and trust:
        # Let the cluster resolve the name, as for any job. The response includes a note that tells the user who owns the map.
        chosen = _search.find(connection, "job", name)
        if _is_map(chosen):
            return chosen

        # The cluster has chosen a job that is no map. Use the newest map of another user instead.
        log.warning("hodei: %r means the map of %s, because you have none of that name", name, _owner(foreign_map))
        return foreign_map

    hint = f"; {foreign_map['submitted_by']} has one, which trust=True would read" if foreign_map else ""
    raise NotFound(f"you have no map named {name!r}{hint}", code="unknown_job")


def _owner(info: Json) -> str:
    return str(info["submitted_by_name"] or info["submitted_by"])


def _is_map(info: Json) -> bool:
    return bool(info["array"]) and info["labels"].keys() >= {MAP_LABEL, ROUND_LABEL}


def _is_first_round(info: Json) -> bool:
    return info["labels"][ROUND_LABEL] == "0" and not info["retry_of"]


def newest_array(connection: Connection, info: Json, owner: str) -> Json:
    """Returns the newest array of the same map that belongs to `owner`, or `info` itself if there is no newer one."""
    for other in connection.pages("/jobs", label=f"{MAP_LABEL}={info['labels'][MAP_LABEL]}"):
        if other["id"] == info["id"] or (_is_map(other) and other["submitted_by"] == owner):
            return other
    return info


def load_rounds(connection: Connection, info: Json | None, trust: bool) -> list[Round]:
    """Loads the round of this array and all earlier rounds that still exist, newest first."""
    rounds = []
    while info:
        if not trust:
            _check_owners(connection, info)
        batch = Batch(connection, info)
        rounds.append(Round(connection, batch, Manifest.decode(batch.read_input(_manifest.PATH))))
        _jobs.wait_for_any(connection, [batch], Deadline(None), at_most=0)
        previous = rounds[-1].manifest.items.previous
        info = _job_if_exists(connection, previous) if previous else None
    return rounds


def _check_owners(connection: Connection, info: Json) -> None:
    """Raises `Untrusted` unless the caller owns the array.

    An array that `job retry` has created includes results of the original array, so the caller must own that array too.
    """
    while True:
        if info["submitted_by"] != connection.caller:
            raise Untrusted(f"results of {info['id']} belong to {info['submitted_by']}, and unpickling runs code: pass trust=True")
        if not (earlier := info["retry_of"]):
            return
        if not (found := _job_if_exists(connection, earlier)):
            raise Untrusted(f"{info['id']} has results of {earlier}, which was removed, so their owner is unknown: pass trust=True")
        info = found


def _job_if_exists(connection: Connection, job: str) -> Json | None:
    """Returns the description of a job, or None if the job was deleted."""
    try:
        return connection.get(f"/jobs/{job}")
    except NotFound:
        return None
