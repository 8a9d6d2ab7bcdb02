"""Gives all tasks of a map or an executor the same package versions.

A requirement such as `numpy>=2` leaves a choice, so two tasks could install different versions. To prevent that, one job installs the
requirements first. This job is the *resolver*, and the versions that it gets are the *pins*. All other tasks install the pinned versions.
The resolver must run on a worker, because the choice depends on the worker's platform and package indexes.

The pins reach the tasks in one of two ways. `map` must return without waiting for a worker, so its array takes the resolver's output as a
job input. Executors and retries download the pins to the client, and send them in `Packages.pins`.
"""

import io
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from urllib.parse import quote

from .._errors import Conflict, NotFound, TaskFailed
from ..api import _downloads, _jobs
from ..api._bundles import Bundle
from ..api._connection import Connection, Json, log
from ..api._deadline import Deadline
from ..worker import _runner, _venvs
from ..worker._venvs import Packages
from . import _arrays
from ._batch import SUCCEEDED, Batch, Chunk
from ._runtime import Runtime

# While the resolver runs, the executor checks at this interval, in seconds, whether all calls have been cancelled.
POLL_TIMEOUT = 0.5
# The resolver uses the job file of the calls without these fields.
OMITTED_FIELDS = ("array", "timeout", "warm")


def _unpinned(runtime: Runtime) -> Packages | None:
    packages = runtime.environment.packages
    return packages if packages and not packages.locked and packages.pins is None else None


def _start(connection: Connection, runtime: Runtime, packages: Packages, spec: Json, sent: Sequence[Bundle], timeout: float) -> Batch:
    spec = {field: value for field, value in spec.items() if field not in OMITTED_FIELDS}
    outputs = [{"path": path, "optional": True} for path in (_runner.RESULT, _venvs.PINS)]
    spec |= {"name": "requirements", "labels": {"python": "requirements"}, "outputs": outputs}
    bundles = [*sent, runtime.bundle_with(packages._replace(resolve=True))]
    return Batch(connection, _arrays.submit(connection, spec, 1, bundles, keep_running=False, timeout=timeout))


def _read(connection: Connection, resolver: str) -> dict[str, str]:
    content = io.BytesIO()
    _downloads.download_file(connection, quote(f"{resolver}[0]"), _venvs.PINS, content)
    return _venvs.parse_pins(content.getvalue().decode())


@contextmanager
def for_array(connection: Connection, runtime: Runtime, spec: Json, sent_bundles: Sequence[Bundle]) -> Iterator[Json]:
    """Yields the job file for an array of a map. If the versions must be pinned, starts a resolver and adds its output as an input.

    The caller submits the array in the `with` block. If the block fails, the resolver is cancelled.
    """
    # Remove the pins input that a retry has inherited from the earlier round's job file.
    spec = {**spec, "inputs": [it for it in spec.get("inputs") or [] if not _arrays.is_pins(it)]}

    # A retry reuses the pins of the earlier round's resolver.
    if (packages := _unpinned(runtime)) and packages.resolver:
        try:
            runtime.environment.packages = packages._replace(pins=_read(connection, packages.resolver))
        except (NotFound, Conflict) as error:
            # The pins are unavailable, so a new resolver starts below.
            if error.code == "unknown_job":
                log.warning("hodei: the job that chose the versions of the requirements was removed, so the retry may get others")

    # No resolver is needed if there are no requirements, or if their versions are already fixed.
    if not (packages := _unpinned(runtime)):
        yield spec
        return

    resolver = _start(connection, runtime, packages, spec, sent_bundles, timeout=0.0)
    try:
        # The resolver's id becomes part of the warm key, so these tasks never reuse a process that has another map's versions.
        runtime.environment.packages = packages._replace(resolver=resolver.id)
        pins_input = {"job": resolver.id.removeprefix("job_"), "path": _venvs.PINS, "to": _venvs.PINS_INPUT}
        yield {**spec, "inputs": [*spec["inputs"], pins_input]}
    except BaseException:
        resolver._abandon()
        raise


def resolve(connection: Connection, runtime: Runtime, spec: Json, sent: Sequence[Bundle], is_wanted: Callable[[], bool]) -> None:
    """Runs a resolver if one is needed, and stores its pins in `runtime`. Raises the resolver's error if it fails."""
    if not (packages := _unpinned(runtime)):
        return

    resolver = _start(connection, runtime, packages, spec, sent, connection.outage)
    # Closing the connection must cancel the resolver, because the executor does not wait for this thread at that point.
    connection.defer(resolver._abandon)
    try:
        while not resolver.is_over:
            if not is_wanted():
                raise TaskFailed("the installation of the requirements was cancelled")
            _jobs.wait_for_any(connection, [resolver], Deadline(None), POLL_TIMEOUT)
    finally:
        resolver._abandon()
        connection.forget(resolver._abandon)

    if resolver.states[0] != SUCCEEDED:
        raise Chunk(connection, resolver, 0).outcome(0).error or resolver.explain_task(0)
    runtime.environment.packages = packages._replace(pins=_read(connection, resolver.id))
