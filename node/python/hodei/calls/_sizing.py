"""Estimates how many tasks can run at once, and chooses how many items each task gets."""

import math

from ..api._connection import Connection, Json
from ._arrays import MAX_TASKS

# The number of tasks to aim at per slot. More tasks would balance the load better, but each one has to start Python or even a worker.
TASKS_PER_SLOT = 8
# The number of tasks per slot if shorter tasks are better. That is the case if workers may go away, because a lost task restarts from its
# first item. It is also the case for warm tasks, which are cheap to start.
SHORT_TASKS_PER_SLOT = 128


def default_chunksize(connection: Connection, count: int, spec: Json) -> int:
    """Returns the number of items per task for a map of `count` items."""
    # With a timeout, each item gets its own task. The cluster applies the timeout to a whole task, but the user means it for each call.
    if count <= TASKS_PER_SLOT or spec.get("timeout"):
        return math.ceil(count / MAX_TASKS) or 1

    per_worker = tasks_per_worker(connection, spec)
    slots = min(count_slots(connection, spec, grown=per_worker is not None), spec.get("array", {}).get("max_parallel") or math.inf)
    per_slot = TASKS_PER_SLOT if not spec.get("warm") and _are_workers_permanent(connection) else SHORT_TASKS_PER_SLOT
    if per_worker:
        per_slot = min(per_slot, TASKS_PER_SLOT * per_worker)
    return math.ceil(count / min(slots * per_slot, MAX_TASKS))


def tasks_per_worker(connection: Connection, spec: Json) -> int | None:
    """Returns the lowest `jobs_per_worker` among the pools that may run this job file, or None if none has that limit."""
    limits = (pool["jobs_per_worker"] for pool in _pools(connection, spec))
    return min(filter(None, limits), default=None)


def _pools(connection: Connection, spec: Json) -> list[Json]:
    constraints = (it for it in spec.get("constraints") or [] if it["attribute"] == "label.hodei.pool" and it.get("operator") == "=")
    named = spec.get("pool") or next((it["value"] for it in constraints), None)
    return [pool for pool in connection.get("/pools")["items"] if (pool["name"] == named if named else not pool.get("on_request"))]


def count_slots(connection: Connection, spec: Json, *, grown: bool = False) -> int:
    """Returns how many tasks with this job file could run at once.

    Normally, only the current workers are counted. The pools are counted at their maximum size if `grown` is set, if the job has an image,
    or if no current worker can run the job.
    """
    capacity = connection.get("/queue")["capacity"] or {}
    slots = capacity.get("slots", 0)
    asked = spec.get("resources", {})

    gpus = asked.get("gpu")
    if isinstance(gpus, float) and 0 < gpus < 1:
        # A task's fraction of a GPU must come from a single GPU, so round down for each GPU.
        slots = min(slots, capacity.get("gpu", 0) * int(1 / gpus))
    for has, needs in ((capacity.get("cpu_millis", 0) / 1000, asked.get("cpu_cores")), (capacity.get("gpu", 0), gpus)):
        if isinstance(needs, int | float) and needs > 0:
            slots = min(slots, int(has / needs))

    pools = sum(pool["max"] * max(pool["slots"], 1) for pool in _pools(connection, spec))
    return int(max(slots, pools if grown or spec.get("image") or not slots else 0, 1))


def _are_workers_permanent(connection: Connection) -> bool:
    """Returns whether no worker has a time limit. Returns False if there are no workers, because future workers may have one."""
    workers = [worker.get("details") or {} for worker in connection.pages("/workers")]
    alive = [worker for worker in workers if worker.get("state") in ("Ready", "Busy", "Draining")]
    return bool(alive) and not any(worker.get("ends_at") for worker in alive)
