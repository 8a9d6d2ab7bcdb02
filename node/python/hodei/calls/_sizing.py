"""How many tasks can run at once, and how many items a task should have."""

import math

from ..api._connection import Connection, Json
from ._arrays import MAX_TASKS

# This many tasks per slot balance the load, while the time to start Python or a worker stays negligible.
TASKS_PER_SLOT = 8
# A task that loses its worker restarts from its first item. So use more, shorter tasks if workers may go away or tasks are warm.
SHORT_TASKS_PER_SLOT = 128


def default_chunksize(connection: Connection, count: int, spec: Json) -> int:
    """Returns the number of items per task for a map of `count` items."""
    # With a timeout, each item gets its own task: the cluster applies the timeout to a task, but users mean each call.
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

    The maximum size of pools counts if `grown` is set, if the job has an image, or if no current worker can run it.
    """
    capacity = connection.get("/queue")["capacity"] or {}
    slots = capacity.get("slots", 0)
    asked = spec.get("resources", {})

    gpus = asked.get("gpu")
    if isinstance(gpus, float) and 0 < gpus < 1:
        # A fraction cannot span two GPUs.
        slots = min(slots, capacity.get("gpu", 0) * int(1 / gpus))
    for has, needs in ((capacity.get("cpu_millis", 0) / 1000, asked.get("cpu_cores")), (capacity.get("gpu", 0), gpus)):
        if isinstance(needs, int | float) and needs > 0:
            slots = min(slots, int(has / needs))

    pools = sum(pool["max"] * max(pool["slots"], 1) for pool in _pools(connection, spec))
    return int(max(slots, pools if grown or spec.get("image") or not slots else 0, 1))


def _are_workers_permanent(connection: Connection) -> bool:
    """Returns whether the cluster has workers, and none has a time limit. Without workers, future limits are unknown."""
    workers = [worker.get("details") or {} for worker in connection.get("/workers", limit=1000)["items"]]
    alive = [worker for worker in workers if worker.get("state") in ("Ready", "Busy", "Draining")]
    return bool(alive) and not any(worker.get("ends_at") for worker in alive)
