"""Reads the output of a job from the API's server-sent events, and joins it into lines."""

import json
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import quote

from .._errors import Unavailable
from ._connection import Retry, log, truncated_response
from ._http import Response

# An unfinished line is shown once it exceeds this length.
MAX_HELD_CHARACTERS = 64 << 10


class Part(NamedTuple):
    """A line without its line break, or the start of one."""

    stream: str
    text: str
    is_partial: bool


class Event(NamedTuple):
    # A later request can resume after this event by passing its id as `Last-Event-ID`.
    id: str
    parts: list[Part]


def events(retry: Retry, job: str, follow: bool, last_id: str = "", on_idle: Callable[[], None] = lambda: None) -> Iterator[Event]:
    """Yields a job's log events. If the connection breaks, resumes on another node.

    `last_id` is the id of the event after which to start. Until the first output arrives, `on_idle` is called at each keep-alive.
    """
    params = {"follow": follow, "batch": True, "timestamps": False}
    while True:
        with retry:
            headers = {"Last-Event-ID": last_id} if last_id else {}
            response = retry.send("GET", f"/jobs/{quote(job)}/logs/stream", params=params, headers=headers)
            if response.status == HTTPStatus.NO_CONTENT:
                return

            for event in _fields(response):
                if not event:
                    # An empty event is a keep-alive.
                    retry.note_progress()
                    if not last_id:
                        on_idle()
                    continue

                name = event.get("event", "")
                last_id = event.get("id", last_id)
                if name == "done":
                    if missing_nodes := json.loads(event["data"]).get("missing_nodes"):
                        raise Unavailable(f"the rest of the output is on nodes that do not answer: {', '.join(missing_nodes)}")
                    return

                if "id" in event:
                    retry.note_progress()

                # A `gap` event reports lost lines. An event without a name carries output.
                if name == "gap":
                    log.warning("hodei: %s lines of output were lost", json.loads(event["data"])["lost"] or "some")
                    yield Event(last_id, [])
                elif not name:
                    lines = json.loads(event["data"])
                    yield Event(last_id, [Part(it["stream"], it["line"], is_partial=it.get("partial", False)) for it in lines])

            # The stream has ended without a `done` event.
            raise truncated_response()


def _fields(response: Response) -> Iterator[dict[str, str]]:
    """Yields the fields of each server-sent event. A keep-alive yields an empty dict."""
    rest = b""
    for block in response.blocks():
        *whole, rest = (rest + block).split(b"\n\n")
        for event in whole:
            fields = (line.partition(": ") for line in event.decode().split("\n"))
            yield {name: value for name, separator, value in fields if name and separator}


def warn_of_restarts(output: Iterable[Event], job: str) -> Iterator[Event]:
    """Yields the events unchanged, and logs a warning whenever the output of a new attempt begins."""
    current = ""
    for event in output:
        attempt = event.id.partition(".")[0]
        if current and attempt != current:
            log.warning("hodei: %s has started again, as attempt %s", job, attempt)
        current = attempt
        yield event


class LineBuffer:
    """Joins the parts of a job's output into lines. The start of a new attempt ends all unfinished lines."""

    def __init__(self) -> None:
        self._attempt = ""
        # The buffered parts of each stream's unfinished line.
        self._held: dict[str, list[str]] = {}

    def add(self, event: Event) -> list[Part]:
        """Buffers an event, and returns the lines that it completes."""
        attempt = event.id.partition(".")[0]
        ended = [] if attempt == self._attempt else self.finish()
        self._attempt = attempt

        for part in event.parts:
            self._held.setdefault(part.stream, []).append(part.text)
            if not part.is_partial:
                ended.append(self._end_line(part.stream))
        return ended

    def take_urgent(self) -> list[Part]:
        """Removes and returns the unfinished lines that should be shown now.

        These are very long lines, and lines that redraw themselves with a carriage return, such as progress bars.
        """
        urgent = []
        for stream, held in self._held.items():
            text = "".join(held)
            if "\r" in text or len(text) > MAX_HELD_CHARACTERS:
                urgent.append(Part(stream, text, is_partial=True))
                held.clear()
        return urgent

    def finish(self) -> list[Part]:
        """Returns the unfinished lines as complete ones, and empties the buffer."""
        return [self._end_line(stream) for stream in list(self._held)]

    def _end_line(self, stream: str) -> Part:
        return Part(stream, "".join(self._held.pop(stream)), is_partial=False)


def lines(output: Iterable[Event]) -> Iterator[str]:
    buffer = LineBuffer()
    for event in output:
        yield from (line.text for line in buffer.add(event))
    yield from (line.text for line in buffer.finish())
