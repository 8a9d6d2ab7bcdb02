"""The deadline of a wait, which also limits how long its requests are retried."""

import math
import time

from .._errors import Unavailable
from ._connection import Connection, Json, Retry


class Deadline:
    """The time at which a wait raises `TimeoutError`. With a timeout of None, the deadline never passes."""

    def __init__(self, timeout: float | None, awaited: object = None) -> None:
        self._end = math.inf if timeout is None else time.monotonic() + timeout
        self._awaited = awaited

    def limit(self, seconds: float) -> float:
        """Returns `seconds`, or the time until the deadline if that is shorter."""
        return max(0.0, min(seconds, self._end - time.monotonic()))

    def check(self) -> None:
        if time.monotonic() >= self._end:
            raise TimeoutError(f"{self._awaited} has not ended in time")

    def request(self, connection: Connection, method: str, path: str, body: Json | None = None, busy_time: float = 0.0) -> Json:
        """Sends a read request, and retries it through an outage of the cluster until the deadline."""
        try:
            return Retry(connection, self.limit(connection.outage)).json(method, path, json=body, busy_time=busy_time)
        except Unavailable:
            self.check()
            raise
