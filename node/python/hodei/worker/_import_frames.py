"""On the worker: detects whether a thread is importing a module, and reports when that import ends.

This module inspects the stack and traces a frame, because Python has no audit event for the end of an import. Wrapping the loaders would
work too, but the wrapper would appear in tracebacks and warnings.
"""

import sys
from types import FrameType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

# A loader runs the code of a module in these methods.
LOADER_METHODS = ("create_module", "exec_module")


def outermost_import() -> "FrameType | None":
    """Returns the frame of the loader that runs this thread's outermost import, or None if the thread is not importing.

    `importlib.reload` and direct calls of a loader do not count as imports, because the user's function may repeat them in every call.
    """
    found = None
    for frame in _stack():
        caller = frame.f_back
        if frame.f_code.co_name in LOADER_METHODS and caller and _is_importlib(caller) and not _is_reload(caller.f_back):
            found = frame
    return found


def call_on_return(frame: FrameType, callback: "Callable[[], None]") -> None:
    """Calls `callback` when a frame of this thread returns or raises. Does nothing if another tracer, such as a debugger, is active."""

    def trace_no_new_frame(*_: object) -> None:
        return None

    def trace_frame(_frame: FrameType, event: str, _argument: object) -> "Any":
        if event == "return" and sys.gettrace() is trace_no_new_frame:
            sys.settrace(None)
            callback()
        return trace_frame

    if sys.gettrace() is None:
        frame.f_trace = trace_frame
        sys.settrace(trace_no_new_frame)


def _stack() -> "Iterator[FrameType]":
    """The frames of this thread, the innermost first."""
    frame = _caller()
    while frame:
        yield frame
        frame = frame.f_back


def _caller() -> "FrameType | None":
    # This does the same as `inspect.currentframe().f_back`. Importing `inspect` would take longer than a short call.
    try:
        raise RuntimeError
    except RuntimeError as error:
        return error.__traceback__ and error.__traceback__.tb_frame.f_back


def _is_importlib(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] == "importlib"


def _is_reload(frame: "FrameType | None") -> bool:
    return frame is not None and frame.f_code.co_name == "reload" and _is_importlib(frame)
