"""The errors of a poll, by their consequence."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


class PollError(Exception):
    """Fails the poll after the other work is done. The next poll retries."""


class UnavailableError(PollError):
    """A server does not answer, or limits requests. The poll skips the rest of its current step."""


class UnknownCommitError(PollError):
    """The forge does not have a commit, for example after a force push."""


class RefusedStatusError(PollError):
    """The forge will never accept a status. GitHub allows a commit only 1,000 of them."""


class RejectedError(Exception):
    """A commit cannot be built. It gets the status `error`, and the poll still succeeds."""


class Failures:
    """Prints and counts errors, so that one repository or commit does not block the others."""

    def __init__(self) -> None:
        self.count = 0

    @contextmanager
    def catching(self, *subjects: str) -> Iterator[None]:
        try:
            yield
        except (PollError, OSError) as error:
            self.add(*subjects, str(error))

    @contextmanager
    def catching_for_commit(self, repo: str, commit: str) -> Iterator[None]:
        """Lets an outage pass, because the other commits would only wait for the same server."""
        try:
            yield
        except UnavailableError:
            raise
        except (PollError, OSError) as error:
            self.add(repo, f"commit {commit[:10]}", str(error))

    def add(self, *parts: str) -> None:
        print("error", *parts, sep=": ", file=sys.stderr)
        self.count += 1
