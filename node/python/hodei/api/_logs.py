"""The output of a job, as server-sent events."""

import json
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import quote

from .._errors import Unavailable
from ._connection import Retry, cut_short, log
from ._http import Response


class Part(NamedTuple):
    """A line without its line break, or the start of one."""

    stream: str
    text: str
    is_partial: bool


class Event(NamedTuple):
    # A later request can continue after it.
    id: str
    parts: list[Part]


def events(retry: Retry, job: str, follow: bool, last: str = "", on_idle: Callable[[], None] = lambda: None) -> Iterator[Event]:
    """Those after the id `last`. `on_idle` is called now and then until there is output."""
    params = {"follow": follow, "batch": True, "timestamps": False}
    while True:
        with retry:
            response = retry.send("GET", f"/jobs/{quote(job)}/logs/stream", params=params, headers={"Last-Event-ID": last} if last else {})
            if response.status == HTTPStatus.NO_CONTENT:
                return
            for event in _fields(response):
                name, last = event.get("event", ""), event.get("id", last)
                if name == "done":
                    if missing := json.loads(event["data"]).get("missing_nodes"):
                        raise Unavailable(f"the rest of the output is on nodes that do not answer: {', '.join(missing)}")
                    return
                if "id" in event or not event:
                    retry.note_progress()
                if name == "gap":
                    log.warning("hodei: %s lines of output were lost", json.loads(event["data"])["lost"] or "some")
                    yield Event(last, [])
                elif event and not name:
                    yield Event(last, [Part(it["stream"], it["line"], it.get("partial", False)) for it in json.loads(event["data"])])
                elif not event and not last:
                    on_idle()
            raise cut_short()


def _fields(response: Response) -> Iterator[dict[str, str]]:
    """Of each event. A keep-alive has none."""
    rest = b""
    for block in response.blocks():
        *whole, rest = (rest + block).split(b"\n\n")
        for event in whole:
            fields = (line.partition(": ") for line in event.decode().split("\n"))
            yield {name: value for name, separator, value in fields if name and separator}


def warn_of_restarts(output: Iterable[Event], job: str) -> Iterator[Event]:
    """Passes the events on, with a warning before the output of each further attempt."""
    current = ""
    for event in output:
        attempt = event.id.partition(".")[0]
        if current and attempt != current:
            log.warning("hodei: %s has started again, as attempt %s", job, attempt)
        current = attempt
        yield event


def lines(output: Iterable[Event]) -> Iterator[str]:
    """Joins the parts of lines."""
    begun: dict[str, list[str]] = {}
    current = ""
    for event in output:
        if (attempt := event.id.partition(".")[0]) != current:
            yield from map("".join, begun.values())
            begun, current = {}, attempt
        for part in event.parts:
            begun.setdefault(part.stream, []).append(part.text)
            if not part.is_partial:
                yield "".join(begun.pop(part.stream))
    yield from map("".join, begun.values())
