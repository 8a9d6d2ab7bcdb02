"""The program that a task runs on its worker: it calls the function for each item of its chunk.

It travels with the function, and needs only the standard library. Its syntax is that of Python 3.6, so that an old Python can say
that it is the wrong one.

The result file has a record for each item, in order. A record's header says RUNNING until the record is whole. The calls run in a
child process. If that dies, the parent ends the open record as CRASHED, and starts another child for the remaining items.
"""

import os
import pickle
import signal
import struct
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import IO, Any, NoReturn

    from ._imports import Imports

HOME = ".hodei-call"
# No module of the user can have this name.
RUNNER = HOME + "/hodei-runner.py"
FUNCTION = HOME + "/function"
# It exists if the call has requirements.
ENVIRONMENT = ".hodei-environment"
RESULT = HOME + "/result"
# Of this directory, the agent unpacks only the file with the task's number.
CHUNKS = ".hodei-tasks"

# The kind of a record, and the size of what follows.
HEADER = struct.Struct("<BQ")
RUNNING = 0
# A pickle.
RETURNED = 1
# A pickle of a summary, a traceback, and the pickled exception if there is one.
RAISED = 2
# A text.
CRASHED = 3
# A text, for this item and all after it.
CANNOT_LOAD = 4
# There are no more items. It has the packages that differ from the client's.
FINISHED = 5

# Seconds for exit handlers, and for the threads that a function has left.
EXIT_TIMEOUT = 10
# The signal that stops a task may reach the child so much earlier.
STOP_SIGNAL_DELAY = 0.5

THREAD_VARIABLES = ["OMP", "OPENBLAS", "MKL", "BLIS", "NUMEXPR", "NUMBA", "RAYON"]
OTHER_THREAD_VARIABLES = ["VECLIB_MAXIMUM_THREADS", "POLARS_MAX_THREADS", "LOKY_MAX_CPU_COUNT"]
MODULE_ADVICE = "pass send= for a module of your own, or requirements= or image= for a package"


class SetupError(Exception):
    """This worker cannot run the function. The text is for the user."""


def python_version() -> str:
    """What client and worker must have in common."""
    name = "Python" if sys.implementation.name == "cpython" else sys.implementation.name
    return f"{name} {sys.version_info[0]}.{sys.version_info[1]}"


def records(file: "IO[bytes]") -> "Iterator[tuple[int, int, int]]":
    """The kind, the offset of the content and the size of each record."""
    start, end = 0, file.seek(0, os.SEEK_END)
    while start + HEADER.size <= end:
        file.seek(start)
        kind, size = HEADER.unpack(file.read(HEADER.size))
        start += HEADER.size
        yield kind, start, size
        if kind == RUNNING:
            return
        start += size


class ResultFile:
    def __init__(self, file: "IO[bytes]") -> None:
        self.file = file
        self.start = 0

    def begin(self) -> None:
        self.file.seek(0, os.SEEK_END)
        self.file.write(HEADER.pack(RUNNING, 0))
        self.file.flush()
        self.start = self.file.tell()

    def end(self, kind: int, write: "Callable[[IO[bytes]], object]") -> None:
        """Replaces what the open record has."""
        self.file.seek(self.start)
        self.file.truncate()
        write(self.file)
        size = self.file.tell() - self.start
        self.file.flush()
        self.file.seek(self.start - HEADER.size)
        self.file.write(HEADER.pack(kind, size))
        self.file.flush()

    def end_with_text(self, kind: int, text: str) -> None:
        print(text, file=sys.stderr)
        self.end(kind, lambda file: file.write(text.encode(errors="replace")))

    def end_with_value(self, value: object) -> None:
        # Importing cloudpickle takes longer than a short call.
        try:
            self.end(RETURNED, lambda file: pickle.dump(value, file, pickle.HIGHEST_PROTOCOL))
        except Exception:
            import cloudpickle

            self.end(RETURNED, lambda file: cloudpickle.dump(value, file))

    def end_with_error(self, error: BaseException, context: str = "") -> None:
        """With a context, only the error's text is kept."""
        import traceback

        text = "".join(traceback.format_exception(type(error), error, error.__traceback__ and error.__traceback__.tb_next))
        if isinstance(error, ModuleNotFoundError):
            text += f"The worker lacks this module: {MODULE_ADVICE}.\n"
        print(text, end="", file=sys.stderr)
        summary = context + "".join(traceback.format_exception_only(type(error), error)).strip()
        self.end(RAISED, lambda file: pickle.dump((summary, text, None if context else pickled_error(error)), file))


def pickled_error(error: BaseException) -> "bytes | None":
    import cloudpickle

    def rebuild(kind: "type[BaseException]", args: "tuple[object, ...]", state: "dict[str, object]") -> BaseException:
        copy = kind.__new__(kind)
        copy.args = args
        vars(copy).update(state)
        return copy

    def can_pickle(value: object) -> bool:
        try:
            pickle.loads(cloudpickle.dumps(value))
        except Exception:
            return False
        return True

    class Rebuilt:
        """Skips `__init__`, whose parameters often differ from `args`, and attributes such as locks."""

        def __reduce__(self) -> "tuple[Any, ...]":
            return rebuild, (type(error), error.args, {name: value for name, value in vars(error).items() if can_pickle(value)})

    for candidate in (error, Rebuilt()):
        try:
            pickled: bytes = cloudpickle.dumps(candidate)
            copy = pickle.loads(pickled)
            if candidate is not error or (type(copy) is type(error) and repr(copy.args) == repr(error.args)):
                return pickled
        except Exception:
            continue
    return None


def load(path: str) -> "Any":
    try:
        with open(path, "rb") as file:
            return pickle.load(file)
    except ModuleNotFoundError as error:
        raise SetupError(f"the worker has no module named {error.name!r}: {MODULE_ADVICE}") from None
    except Exception as error:
        import traceback

        traceback.print_exc()
        advice = "check that it has the same versions of your modules and packages"
        raise SetupError(f"the worker cannot unpickle the call ({type(error).__name__}: {error}): {advice}") from None


def call_all(result: ResultFile, done: int, imports: "Imports") -> None:
    pid, directory, (function, spread) = os.getpid(), os.getcwd(), load(FUNCTION)
    for item in load(f"{CHUNKS}/{os.environ['HODEI_TASK_ID']}")[done:]:
        result.begin()
        try:
            os.chdir(directory)
            value = item[0](*item[1], **item[2]) if function is None else function(*item) if spread else function(item)
        except BaseException as error:
            # A process that the function has forked may get here, too.
            if os.getpid() != pid:
                code = error.code if isinstance(error, SystemExit) else 1
                os._exit(code if isinstance(code, int) else int(code is not None))
            if imports.failure:
                raise SetupError(imports.failure) from None
            result.end_with_error(error)
            continue
        if os.getpid() != pid:
            os._exit(0)
        if imports.failure:
            raise SetupError(imports.failure)
        try:
            result.end_with_value(value)
        except Exception as error:
            verb = "store" if isinstance(error, OSError) else "pickle"
            result.end_with_error(error, f"the worker cannot {verb} the result, a {type(value).__name__}: ")
        del value


def run_child(done: int) -> "NoReturn":
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # A pickle that refers to the user's script must not find the names of this one.
    sys.modules["__main__"] = type(sys)("__main__")
    imports: Imports = __import__("_hodei_imports").Imports(os.getcwd())
    with open(RESULT, "r+b") as file:
        result = ResultFile(file)
        try:
            call_all(result, done, imports)
        except SetupError as error:
            if [kind for kind, _, _ in records(file)][-1:] != [RUNNING]:
                result.begin()
            result.end_with_text(CANNOT_LOAD, imports.failure or str(error))
            os._exit(1)
        result.begin()
        result.end(FINISHED, lambda file: file.write(imports.differences()))
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(EXIT_TIMEOUT)
    sys.exit()


def death(status: int) -> str:
    if not os.WIFSIGNALED(status):
        return f"exited with code {os.WEXITSTATUS(status)}"
    number = os.WTERMSIG(status)
    advice = "; if it ran out of memory, pass more as memory=" if number == signal.SIGKILL else ""
    return f"was killed by signal {number} ({signal.strsignal(number)}){advice}"


def run_chunk() -> bool:
    """Returns whether all calls have returned."""
    # When the task is stopped, the child gets the signal, too, and has the grace period to handle it.
    stops: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: stops.append(number))
    kinds: list[int] = []
    while not stops:
        child = os.fork()
        if child == 0:
            run_child(len(kinds))
        status = os.waitpid(child, 0)[1]
        if os.WIFSIGNALED(status) and os.WTERMSIG(status) == signal.SIGTERM and not stops:
            time.sleep(STOP_SIGNAL_DELAY)
        with open(RESULT, "r+b") as file:
            result, found = ResultFile(file), list(records(file))
            kinds = [kind for kind, _, _ in found]
            if stops or kinds[-1:] in ([FINISHED], [CANNOT_LOAD]):
                break
            if kinds[-1:] != [RUNNING]:
                raise SetupError(f"the process that unpickles the call {death(status)}")
            result.start = found[-1][1]
            result.end_with_text(CRASHED, f"the call's process {death(status)}")
    return kinds[-1:] == [FINISHED] and all(kind == RETURNED for kind in kinds[:-1])


def fail_all(text: str) -> None:
    """Gives this error to the items that have no record yet."""
    with open(RESULT, "r+b") as file:
        result = ResultFile(file)
        if [kind for kind, _, _ in records(file)] == [CANNOT_LOAD]:
            file.truncate(0)
        result.begin()
        result.end(CANNOT_LOAD, lambda file: file.write(text.encode(errors="replace")))


def main(wanted: str) -> bool:
    open(RESULT, "wb").close()
    try:
        if python_version() != wanted:
            advice = f"install it, name it with python=, or pass image='python:{wanted.split()[1]}'"
            raise SetupError(f"the worker {os.uname()[1]} has {python_version()}, and the call needs {wanted}: {advice}")
        sys.path.insert(0, os.path.abspath(HOME))
        if os.path.exists(ENVIRONMENT):
            raise SetupError(__import__("_hodei_venvs").enter())
        for name in [f"{library}_NUM_THREADS" for library in THREAD_VARIABLES] + OTHER_THREAD_VARIABLES:
            os.environ.setdefault(name, os.environ.get("HODEI_CPUS", "1"))
        del sys.argv[1:]
        return run_chunk()
    except SetupError as error:
        print(error, file=sys.stderr)
        fail_all(str(error))
        return False


if __name__ == "__main__":
    os._exit(0 if main(sys.argv[1]) else 1)
