"""How many calls an executor hands to the cluster, if it cannot take them back.

Such a call counts as running, so the executor holds back all that the workers do not need soon. Short calls from a long queue share
a task, because a task costs more than they do.
"""

import math
import time
from collections import deque

# The workers get calls for so many seconds ahead.
HORIZON = 1.0
# Workers come and go.
RECOUNT_INTERVAL = 5.0
# What the calls of one task should take together, in seconds. The runner returns those that it has not started after twice as long.
TASK_SECONDS = 0.2
MAX_CALLS_PER_TASK = 200
# So many tasks for each slot must remain, to balance the load.
MIN_TASKS_PER_SLOT = 4


class Pace:
    def __init__(self) -> None:
        self.slots = 1
        self.counted_at = -math.inf
        # When each call within the horizon ended.
        self._ends: deque[float] = deque()
        # The function of the newest call that ended, and the seconds that its calls take.
        self._function: object = None
        self._seconds = math.inf

    def wants_count(self) -> bool:
        return time.monotonic() > self.counted_at + RECOUNT_INTERVAL

    def free_places(self, running: int) -> int:
        """None until half of the places are free, so that one request brings many calls."""
        window = 2 * self.slots + self._count_recent()
        return window - running if running <= window // 2 else 0

    def calls_per_task(self, function: object, waiting: int) -> int:
        fitting = TASK_SECONDS / max(self._seconds, 1e-6) if function == self._function else 1
        return max(1, int(min(fitting, waiting / (MIN_TASKS_PER_SLOT * self.slots), MAX_CALLS_PER_TASK)))

    def note_task(self, function: object, calls: int, seconds: float) -> None:
        """A slow task counts at once, a fast one by degrees."""
        self._seconds = max(seconds / calls, self._seconds / 2 if function == self._function else 0)
        self._function = function
        self._count_recent()
        self._ends.extend([time.monotonic()] * calls)

    def _count_recent(self) -> int:
        since = time.monotonic() - HORIZON
        while self._ends and self._ends[0] < since:
            self._ends.popleft()
        return len(self._ends)
