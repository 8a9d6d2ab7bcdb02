"""The exceptions of the package."""

from concurrent.futures import BrokenExecutor


class HodeiError(Exception):
    """The base class of the package's exceptions."""

    __module__ = "hodei"

    def __init_subclass__(cls) -> None:
        cls.__module__ = "hodei"


class ConfigError(HodeiError):
    """The address, the identity or a program is missing or wrong."""


class ApiError(HodeiError):
    """A request failed. If `not_done` is true, it certainly had no effect."""

    def __init__(self, message: str, *, code: str = "", field: str | None = None, not_done: bool = True) -> None:
        super().__init__(message)
        self.code = code
        self.field = field
        self.not_done = not_done


class InvalidRequest(ApiError, ValueError):
    """The request has an invalid value. `field` names it."""


class NotAllowed(ApiError):
    """The identity or the API key is invalid, or lacks the permission."""


class NotFound(ApiError):
    """There is no such job, pipeline or file."""


class Conflict(ApiError):
    """The current state does not permit the request."""


class Unavailable(ApiError):
    """No node could serve the request in time. The request had no effect."""


class OutcomeUnknown(ApiError):
    """No node answered in time, and the request may have taken effect."""


class Untrusted(HodeiError):
    """The results belong to another user, and unpickling them would run that user's code."""


class JobFailed(HodeiError):
    """A job or a pipeline did not succeed."""

    def __init__(self, message: str, *, exit_code: int | None = None) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class TaskFailed(HodeiError):
    """A call has no outcome: its process crashed, or its task timed out, was lost or was cancelled."""


class WorkerError(HodeiError):
    """The worker cannot run the call as the client would: it has another Python version, or lacks a module or a file."""


class InitializerFailed(WorkerError, BrokenExecutor):
    """The initializer raised an exception. An executor accepts no more calls afterwards."""


class RemoteError(HodeiError):
    """A call's result or exception cannot be passed to this process."""


class RemoteTraceback(Exception):
    """The `__cause__` of an exception from a worker. Its text is the worker's traceback."""

    __module__ = "hodei"
