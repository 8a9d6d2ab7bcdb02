"""Recognizes Ctrl-C, which does not always arrive as `KeyboardInterrupt`."""

import signal
import sys
import traceback


def is_interrupt(error: BaseException | None) -> bool:
    """Whether an exception is Ctrl-C, was caused by it, or is a group that contains it."""
    # asyncio turns Ctrl-C into a `CancelledError` in its main task. A timeout causes that error too, so it counts only as the outermost
    # error and not as a cause.
    if isinstance(error, getattr(sys.modules.get("asyncio"), "CancelledError", ())):
        return True

    # Search the causes, contexts and group members. The list grows during the loop.
    errors = [error] if isinstance(error, BaseException) else []
    for each in errors:
        if _is_direct_interrupt(each):
            return True
        members = each.exceptions if sys.version_info >= (3, 11) and isinstance(each, BaseExceptionGroup) else ()  # noqa: F821
        errors += [it for it in (each.__cause__, each.__context__, *members) if it is not None and not any(it is seen for seen in errors)]
    return False


def _is_direct_interrupt(error: BaseException) -> bool:
    """Returns whether the error is a `KeyboardInterrupt`, or was raised by the program's own SIGINT handler."""
    if isinstance(error, KeyboardInterrupt):
        return True
    handler = getattr(signal.getsignal(signal.SIGINT), "__code__", None)
    return any(frame.f_code is handler for frame, _ in traceback.walk_tb(error.__traceback__))
