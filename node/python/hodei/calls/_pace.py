"""Limits how many tasks an executor submits ahead of time, if `interrupt` is not set.

In such an executor, a future can no longer be cancelled once its call is admitted. The executor therefore keeps calls in its queue until
the workers are about to need them.
"""

import math
import time
from collections import deque

# The executor submits enough tasks to keep the workers busy for this many seconds.
LOOKAHEAD_SECONDS = 1.0
# Seconds between counts of the cluster's slots, which change as workers join and leave.
RECOUNT_INTERVAL = 5.0


class Pace:
    def __init__(self) -> None:
        self.slots = 1
        self.counted_at = -math.inf
        # The end times of the tasks that ended within the last `LOOKAHEAD_SECONDS` seconds.
        self._ends: deque[float] = deque()

    def wants_count(self) -> bool:
        return time.monotonic() > self.counted_at + RECOUNT_INTERVAL

    def free_capacity(self, running: int) -> int:
        """Returns how many more tasks may be admitted.

        The window is the number of tasks that may be in progress. The result is zero until half of the window is free, so that tasks are
        submitted in bulk.
        """
        window = 2 * self.slots + self._count_recent()
        return window - running if running <= window // 2 else 0

    def note_end(self) -> None:
        self._count_recent()
        self._ends.append(time.monotonic())

    def _count_recent(self) -> int:
        since = time.monotonic() - LOOKAHEAD_SECONDS
        while self._ends and self._ends[0] < since:
            self._ends.popleft()
        return len(self._ends)
