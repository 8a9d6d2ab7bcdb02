"""The program that a task runs on its worker. It calls the user's function for each item of the task's chunk.

The program runs as two processes. The *child* runs the calls, and writes one record per item to the result file. The *parent* only
supervises the child. It runs no user code, so it can always fork safely.

A record's header says RUNNING until the record is complete. If the child dies, the parent changes the open record to CRASHED, and forks a
new child for the remaining items. A warm child runs further tasks after its first one (see `_warm`).

This file is sent as source, and needs only the standard library. It must parse in Python 3.6, so that an old Python can report that it is
the wrong version.
"""

import io
import os
import pickle
import signal
import struct
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from traceback import TracebackException
    from typing import IO, Any, NoReturn

    from ._imports import Imports
    from ._loading import Script
    from ._warm import Agent

HOME = ".hodei-call"
# The hyphen ensures that no module of the user has the same name as this program.
RUNNER = HOME + "/hodei-runner.py"
# The pickled function of a map. An executor has no such file, because each of its items includes the function (see `load_call`).
FUNCTION = HOME + "/function"
INITIALIZER = HOME + "/initializer"
# This marker exists while the initializer loads and runs, so that the parent can attribute a crash to the initializer.
INITIALIZING = HOME + "/initializing"
# This file exists if the calls are strict.
EXPECTED = HOME + "/expected"
# This file exists if the calls have requirements.
ENVIRONMENT = ".hodei-environment"
RESULT = HOME + "/result"
# The directory of the chunks. The agent unpacks only the file that is named after the task's number.
CHUNKS = ".hodei-tasks"

# A record's header: its kind, which is one of the constants below, and the size of its content.
HEADER = struct.Struct("<BQ")
RUNNING = 0
# The call returned. The content is the pickled value.
RETURNED = 1
# The call raised an exception. The content is a pickled tuple of a summary, the traceback, and the pickled exception or None.
RAISED = 2
# The call's process died. The content is an error message.
CRASHED = 3
# The call could not be loaded. The content is an error message. The record also applies to all later items.
CANNOT_LOAD = 4
# The task has finished, and no record follows. The content is the output of `Imports.differences`.
FINISHED = 5
# The initializer failed. The content is an error message, which applies to all items.
INITIALIZER_FAILED = 6
# A strict call used something that differs from the client. The content is an error message. The child may exit afterwards.
REFUSED = 7
# The time that an executor's calls took, packed as `SECONDS`.
SPENT = 8
SECONDS = struct.Struct("<d")

# After this many seconds, an executor's task starts no further call. The client gives the remaining calls to other tasks.
BATCH_TIMEOUT = 0.25

# Seconds that the child waits at exit for exit handlers and for threads that a call has left running.
EXIT_TIMEOUT = 10
# When a task is stopped, SIGTERM may reach the child up to this many seconds before it reaches the parent.
STOP_SIGNAL_DELAY = 0.5

THREAD_VARIABLES = ["OMP", "OPENBLAS", "MKL", "BLIS", "NUMEXPR", "NUMBA", "RAYON"]
OTHER_THREAD_VARIABLES = ["VECLIB_MAXIMUM_THREADS", "POLARS_MAX_THREADS", "LOKY_MAX_CPU_COUNT"]
MODULE_ADVICE = "pass send= for a module of your own, or requirements= or image= for a package"
# An error message may end with a list of missing files, each after this prefix. The client uses the paths to give advice.
MISSING_FILE = "\nhodei: file not found: "
MAX_CAUSES = 10
# The client recognizes these parts of messages.
INITIALIZER_NEEDS = "which the initializer needs"
INITIALIZER_CRASHED = "the process that runs the initializer"


class SetupError(Exception):
    """This worker cannot run the function. The message is shown to the user."""

    kind = CANNOT_LOAD


class Unfit(SetupError):
    """This worker cannot run the function, but another worker may be able to."""


class InitializerFailed(SetupError):
    kind = INITIALIZER_FAILED


class InitializerUnfit(InitializerFailed, Unfit):
    """The initializer needs a module that another worker may have."""


def python_version() -> str:
    """Returns the Python implementation and minor version, which must be the same on the client and the worker."""
    name = "Python" if sys.implementation.name == "cpython" else sys.implementation.name
    return f"{name} {sys.version_info[0]}.{sys.version_info[1]}"


def sent_module(name: str) -> "Any":
    """Imports one of this package's modules from the copy that was sent with the task."""
    return __import__("_hodei." + name, fromlist=["_"])


def records(file: "IO[bytes]") -> "Iterator[tuple[int, int, int]]":
    """Yields the kind, the content's offset and the content's size of each record in a result file."""
    start = 0
    end = file.seek(0, os.SEEK_END)
    while start + HEADER.size <= end:
        file.seek(start)
        kind, size = HEADER.unpack(file.read(HEADER.size))
        start += HEADER.size
        yield kind, start, size
        if kind == RUNNING:
            return
        start += size


class ResultFile:
    """Writes the records of a result file. `start` is the offset of the open record's content."""

    def __init__(self, file: "IO[bytes]") -> None:
        self.file = file
        self.start = 0

    def add(self, kind: int, content: bytes) -> None:
        self.file.seek(0, os.SEEK_END)
        self.file.write(HEADER.pack(kind, len(content)) + content)
        self.file.flush()

    def kinds(self) -> "list[int]":
        """Returns the kind of each record. Also moves `start` to the last record, so that `end` would complete that record."""
        found = list(records(self.file))
        self.start = found[-1][1] if found else 0
        return [kind for kind, _, _ in found]

    def fail(self, error: SetupError) -> None:
        """Records an error that applies to all items without an outcome.

        If another worker might succeed and no call has run yet, this also declines the task.
        """
        kinds = self.kinds()
        if kinds[-1:] != [RUNNING]:
            self.begin()
        self.end_with_text(error.kind, str(error))

        if isinstance(error, Unfit) and set(kinds) <= {RUNNING} and "HODEI_DECLINE" in os.environ:
            with open(os.environ["HODEI_DECLINE"], "wb") as file:
                file.write(str(error).encode(errors="replace"))

    def begin(self) -> None:
        self.file.seek(0, os.SEEK_END)
        self.file.write(HEADER.pack(RUNNING, 0))
        self.file.flush()
        self.start = self.file.tell()

    def end(self, kind: int, write: "Callable[[IO[bytes]], object]") -> None:
        """Completes the open record with the content that `write` writes. Any earlier partial content is discarded."""
        # Truncate only if necessary, because it costs a quarter of the time of an empty call.
        if self.file.seek(0, os.SEEK_END) != self.start:
            self.file.seek(self.start)
            self.file.truncate()

        write(self.file)
        size = self.file.tell() - self.start
        self.file.flush()

        # The header is updated last, so that a crash leaves the record as RUNNING.
        self.file.seek(self.start - HEADER.size)
        self.file.write(HEADER.pack(kind, size))
        self.file.flush()

    def end_with_text(self, kind: int, text: str) -> None:
        print(text, file=sys.stderr)
        self.end(kind, lambda file: file.write(text.encode(errors="replace")))

    def end_with_outcome(self, value: object, error: "BaseException | None") -> None:
        if error is not None:
            self.end_with_error(error)
            return
        try:
            self.end_with_value(value)
        except Exception as cause:
            verb = "store" if isinstance(cause, OSError) else "pickle"
            self.end_with_error(cause, f"the worker cannot {verb} the result, a {type(value).__name__}: ")

    def end_with_value(self, value: object) -> None:
        # Try plain pickle first, because importing cloudpickle takes longer than a short call.
        try:
            self.end(RETURNED, lambda file: pickle.dump(value, file, pickle.HIGHEST_PROTOCOL))
        except Exception:
            import cloudpickle

            self.end(RETURNED, lambda file: cloudpickle.dump(value, file))

    def end_with_error(self, error: BaseException, context: str = "") -> None:
        """Completes the open record with an exception.

        If `context` is given, it is put before the exception's summary, and the exception itself is not pickled.
        """
        text = traceback_text(error)
        print(text, end="", file=sys.stderr)
        summary = context + "".join(describe(error).format_exception_only()).strip()
        content = summary, text + missing_files(error), None if context else pickled_error(error)
        self.end(RAISED, lambda file: pickle.dump(content, file))


def describe(error: BaseException) -> "TracebackException":
    """Prepares an error for formatting, without the frame that caught it, and without importing anything of the user's.

    To suggest a spelling, Python imports the module that an `ImportError` names, or its package. If that import is the one that failed,
    its code would run again, and Python 3.15 lets its error escape. So such names are hidden meanwhile.
    """
    import traceback

    seen: dict[int, BaseException] = {}
    pending: list[BaseException | None] = [error]
    while pending:
        link = pending.pop()
        if link is not None and id(link) not in seen:
            seen[id(link)] = link
            pending += [link.__cause__, link.__context__]
            if sys.version_info >= (3, 11) and isinstance(link, BaseExceptionGroup):  # noqa: F821
                pending += link.exceptions

    hidden = [(link, link.name) for link in seen.values() if isinstance(link, ImportError) and names_unloaded_module(link)]
    for link, _ in hidden:
        link.name = None
    try:
        return traceback.TracebackException(type(error), error, error.__traceback__ and error.__traceback__.tb_next)
    finally:
        for link, name in hidden:
            link.name = name


def names_unloaded_module(error: ImportError) -> bool:
    name = str(error.name or "")
    module = name.rpartition(".")[0] if isinstance(error, ModuleNotFoundError) else name
    return bool(module) and module not in sys.modules


def traceback_text(error: BaseException) -> str:
    text = "".join(describe(error).format())
    return text + f"The worker lacks this module: {MODULE_ADVICE}.\n" if isinstance(error, ModuleNotFoundError) else text


def missing_files(error: "BaseException | None") -> str:
    """Returns the `MISSING_FILE` lines for an error and its causes. Paths in or beside the job's directory are made relative to it."""
    names: list[str] = []
    for _ in range(MAX_CAUSES):
        if isinstance(error, FileNotFoundError) and isinstance(error.filename, (str, bytes, os.PathLike)):
            names.append(os.fsdecode(error.filename))
        elif isinstance(error, OSError):
            # Libraries such as NumPy and h5py name the file only in their message.
            words = (word.strip("'\"`,:;()[]").rstrip(".") for text in error.args if isinstance(text, str) for word in text.split())
            names += [word for word in words if "." in word or "/" in word]
        error = None if error is None else error.__cause__ or error.__context__

    directory = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    lines = ""
    for name in filter(str.isprintable, filter(None, names)):
        is_near = not os.path.isabs(name) or name.startswith(os.path.dirname(directory).rstrip("/") + "/")
        try:
            lines += MISSING_FILE + (os.path.relpath(name, directory) if is_near else name)
        except OSError:
            # The call has removed its working directory.
            continue
    return lines


def can_pickle(value: object) -> bool:
    import cloudpickle

    try:
        pickle.loads(cloudpickle.dumps(value))
    except Exception:
        return False
    return True


class ErrorParts:
    """Pickles an exception as its class, its `args` and its picklable attributes. Unpickling does not call the class's `__init__`."""

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def __reduce__(self) -> "tuple[Any, ...]":
        # cloudpickle sends a nested function by value, so the client can load it without importing the runner.
        def rebuild(kind: "type[BaseException]", args: "tuple[object, ...]", state: "dict[str, object]") -> BaseException:
            copy = kind.__new__(kind)
            copy.args = args
            vars(copy).update(state)
            return copy

        attributes = {name: value for name, value in vars(self.error).items() if can_pickle(value)}
        return rebuild, (type(self.error), self.error.args, attributes)


def pickled_error(error: BaseException) -> "bytes | None":
    """Returns a pickle of the exception that is known to load. Returns None if the exception cannot be pickled."""
    import cloudpickle

    # Pickle normally recreates an exception by passing its `args` to `__init__`. If `__init__` has other parameters, that fails or
    # gives other `args`, so check the copy.
    try:
        pickled: bytes = cloudpickle.dumps(error)
        copy = pickle.loads(pickled)
        if type(copy) is type(error) and repr(copy.args) == repr(error.args):
            return pickled
    except Exception:
        pass

    # Fall back to a pickle that bypasses `__init__`.
    try:
        pickled = cloudpickle.dumps(ErrorParts(error))
        pickle.loads(pickled)
    except Exception:
        return None
    return pickled


def report_progress(text: str) -> None:
    """Reports the task's progress to the cluster. The client's `_breaker` does not cancel an array while a task shows progress."""
    try:
        with open(os.environ["HODEI_PROGRESS"], "a") as file:
            print(text, file=file)
    except (KeyError, OSError):
        pass


class Caller:
    """Loads and runs the calls in the child process, and holds the state that lasts from task to task."""

    def __init__(self, agent: "Agent | None", setup_socket: "int | None") -> None:
        self.agent = agent
        self.setup_socket = setup_socket
        self.pid = os.getpid()
        checks = sent_module("strict._checks").StrictImports if os.path.exists(EXPECTED) else sent_module("worker._imports").Imports
        self.imports: Imports = checks(os.getcwd())
        self.loading = sent_module("worker._loading")
        self.script: Script | None = None
        # The working directory that the initializer has changed to, if any. Calls start there.
        self.initializer_directory = ""
        # The function of the most recent call, as a pair of its pickle and the loaded function. The task's next call may reuse it.
        self.last_function: tuple[bytes, Any] | None = None

    def load(self, source: "str | bytes") -> "Any":
        """Unpickles a file, given by its path or its content. Raises `SetupError` if that fails."""
        try:
            with open(source, "rb") if isinstance(source, str) else io.BytesIO(source) as file:
                whole = self.loading.whole(file, lambda path: open(path, "rb"))  # noqa: SIM115
                if not self.script:
                    return self.loading.Unpickler(whole, set()).load()
                if isinstance(source, str) and source == INITIALIZER:
                    return self.script.load_initializer(whole)
                return self.loading.SharingUnpickler(whole, self.script).load()
        except ModuleNotFoundError as error:
            advice = "import it in your script, or inside the functions that use it" if error.name == "hodei" else MODULE_ADVICE
            raise Unfit(f"the worker has no module named {error.name!r}: {self.imports.remedy(error) or advice}") from None
        except Exception as error:
            print(traceback_text(error), end="", file=sys.stderr)
            advice = self.imports.remedy(error) or "check that it has the same versions of your modules and packages"
            text = f"the worker cannot unpickle the call ({type(error).__name__}: {error}): {advice}"
            raise SetupError(text + missing_files(error)) from None
        finally:
            self.check_imports(cannot_load=sys.exc_info()[0] is not None)
            self.check_setup()

    def load_function(self, source: "str | bytes") -> "Any":
        """Unpickles a function that was pickled without its arguments. A warm process keeps any files that the unpickling creates."""
        if not self.agent:
            return self.load(source)
        with self.agent.files.loading_function():
            return self.load(source)

    def check_setup(self) -> None:
        refusal = self.imports.refusal(is_call=False)
        if refusal:
            raise SetupError(refusal) from None

    def check_imports(self, cannot_load: bool = False) -> None:
        failure = self.imports.failure(cannot_load)
        if failure:
            message, may_succeed_elsewhere = failure
            raise (Unfit if may_succeed_elsewhere else SetupError)(message) from None

    def call(self, function: "Any", args: "Any", kwargs: "Any") -> "tuple[object, BaseException | None]":
        """Calls the function, and returns its value and its exception, of which at least one is None."""
        value: object = None
        error: BaseException | None = None
        try:
            value = function(*args, **kwargs)
        except BaseException as raised:
            error = raised

        # If the function has called `os.fork`, the new process may return here too. That process must exit instead of acting as the runner.
        if os.getpid() != self.pid:
            code = error.code if isinstance(error, SystemExit) else error
            os._exit(code if isinstance(code, int) else int(code is not None))

        if isinstance(error, ModuleNotFoundError):
            # The call has raised the import error instead of using a fallback. So the error is an ordinary outcome of this item.
            self.imports.missing.discard(error.name or "")
        remedy = self.imports.remedy(error)
        if remedy and isinstance(error, ImportError):
            error.msg = f"{error.msg} ({remedy})"
            error.args = (error.msg,)

        self.check_imports()
        return value, error

    def initialize(self) -> None:
        """Loads and runs the initializer. Raises `SetupError` if that fails."""
        self.script = script = self.loading.Script()
        job_directory = os.getcwd()

        initializer, arguments = self.load_initializer()
        self.call_initializer(initializer, arguments)

        # If the initializer has changed the working directory, calls start there. The runner itself needs the job's directory.
        if os.getcwd() != job_directory:
            self.initializer_directory = os.getcwd()
            os.chdir(job_directory)

        script.end_initializer()
        report_progress("initialized")
        if self.agent:
            self.agent.end_initializer()

    def load_initializer(self) -> "tuple[Any, Any]":
        """Unpickles the initializer, and returns its function and its arguments."""
        if self.agent:
            self.agent.begin_initializer()
        initializer, arguments = self.load(INITIALIZER)

        # A warm process treats the files created so far as those of imports. Files created from here on are the initializer's.
        if self.agent:
            self.agent.files.end_loading()
        return initializer, arguments

    def call_initializer(self, initializer: "Any", arguments: "Any") -> None:
        """Calls the initializer, and turns its exception into a `SetupError`."""
        _, error = self.call(initializer, arguments, {})
        self.check_setup()

        # A missing module makes the worker decline the task, because another worker may have that module.
        if isinstance(error, ModuleNotFoundError) and error.name:
            advice = self.imports.remedy(error) or MODULE_ADVICE
            raise InitializerUnfit(f"the worker has no module named {error.name!r}, {INITIALIZER_NEEDS}: {advice}")
        if error is not None:
            raise InitializerFailed(f"the initializer failed on the worker:\n{traceback_text(error).rstrip()}{missing_files(error)}")

    def end_setup(self) -> None:
        """Tells the agent that the setup is complete, which ends the setup timeout."""
        if self.setup_socket is not None:
            os.write(self.setup_socket, b'{"ready": true}\n')
            self.setup_socket = None

    def call_all(self, result: ResultFile, items_done: int) -> None:
        """Runs the calls of the task's chunk, and records their outcomes. Skips the first `items_done` items."""
        job_directory = os.getcwd()
        self.begin_pickles()

        # A map has one function for all items. An executor has none here, because each item brings its own.
        function, spread = self.load_function(FUNCTION) if os.path.exists(FUNCTION) else (None, False)
        is_executor = function is None
        items = self.load(self.inline_chunk() or f"{CHUNKS}/{os.environ['HODEI_TASK_ID']}")[items_done:]

        # The outcomes of earlier items must survive if the whole task is killed.
        if self.agent and self.inline_chunk() and not items_done and len(items) > 1:
            self.agent.result.move_to_disk()

        started = time.monotonic()
        for number, item in enumerate(items):
            result.begin()
            if is_executor:
                call: Any = self.load_call(job_directory, *item)
            else:
                call = (function, item if spread else (item,), {})
            os.chdir(self.initializer_directory or job_directory)

            if number == 0:
                if self.agent:
                    self.agent.begin_calls()
                # Restart the clock, so that the duration excludes loading the function, which a task does only once.
                started = time.monotonic()

            is_last = number == len(items) - 1
            value, error = self.call(*call)
            self.end_item(result, value, error, is_last=is_last)

            # Pickling the result may have caused failed imports, because pickle tries to import the module of each class. The call itself
            # did not miss those modules, so forget them.
            self.imports.missing.clear()

            # An executor's task stops early if its calls are slow. The client gives the remaining calls to other tasks.
            if is_executor and time.monotonic() - started > BATCH_TIMEOUT:
                break

        # The next task must load its own copy of the function.
        self.last_function = None

        # Report the duration only if this process has run the task from its first item.
        if is_executor and not items_done:
            result.add(SPENT, SECONDS.pack(time.monotonic() - started))

    def inline_chunk(self) -> "bytes | None":
        return self.agent.chunk if self.agent else None

    def open_result(self, items_done: int) -> "IO[bytes]":
        if items_done:
            return open(RESULT, "r+b")
        return self.agent.result.open() if self.agent and self.agent.chunk else open(RESULT, "w+b")

    def begin_pickles(self) -> None:
        """Lets the pickles that are loaded from now on replace the variables and classes of earlier ones."""
        if self.script:
            self.script.begin_task()
        else:
            self.loading.forget_classes()

    def load_call(self, directory: str, function: "bytes | None", rest: bytes) -> "Any":
        """Unpickles one call of an executor. Returns its function, its positional arguments and its keyword arguments.

        If `function` is None, `rest` is a pickle of all three. Otherwise, `rest` has only the arguments, and consecutive calls with the
        same `function` share one loaded copy of it.
        """
        # The previous call may have changed the directory, and the paths of data files are relative.
        os.chdir(directory)
        if not (self.last_function and self.last_function[0] is function):
            self.begin_pickles()
            self.last_function = (function, self.load_function(function)) if function else None
        elif self.script:
            self.script.begin_task()
        return (self.last_function[1], *self.load(rest)) if self.last_function else self.load(rest)

    def end_item(self, result: ResultFile, value: object, error: "BaseException | None", is_last: bool) -> None:
        """Records the outcome of a call, or the refusal of a strict call."""
        refusal = self.imports.refusal(is_call=True)
        if not refusal:
            result.end_with_outcome(value, error)
            return

        result.end_with_text(REFUSED, f"{refusal}\n{traceback_text(error).rstrip()}" if error and error.args != (refusal,) else refusal)
        # A module or a cache may have kept a fallback value from the refused call. Exit, so that a new child runs the remaining items. A
        # call that raised `FileNotFoundError` has not used a fallback.
        if not (is_last or isinstance(error, FileNotFoundError)):
            os._exit(1)

    def run_task(self, items_done: int) -> "int | None":
        """Runs one task, and returns its exit code. Skips the first `items_done` items.

        Returns None if a call has crashed or was refused. The process must not stay warm in that case.
        """
        with self.open_result(items_done) as file:
            result = ResultFile(file)
            self.imports.begin_task()

            try:
                needs_initializer = self.script is None and os.path.exists(INITIALIZER)
                if needs_initializer:
                    # If the initializer crashes, the marker directory stays, and tells the parent what was running.
                    os.makedirs(INITIALIZING, exist_ok=True)
                    self.initialize()
                    os.rmdir(INITIALIZING)
                self.end_setup()
                self.call_all(result, items_done)
            except SetupError as error:
                result.fail(error)
                os._exit(1)

            result.add(FINISHED, self.imports.differences())
            record_kinds = result.kinds()

        has_crash_or_refusal = not set(record_kinds) <= {RETURNED, RAISED, SPENT, FINISHED}
        if has_crash_or_refusal:
            return None
        return 0 if has_succeeded(record_kinds) else 1


def has_succeeded(kinds: "list[int]") -> bool:
    return kinds[-1:] == [FINISHED] and set(kinds[:-1]) <= {RETURNED, SPENT}


def run_child(items_done: int, agent: "Agent | None", setup_socket: "int | None") -> "NoReturn":
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # Replace `__main__`, so that a pickle that refers to the user's script cannot find the runner's names instead.
    sys.modules["__main__"] = type(sys)("__main__")

    caller = Caller(agent, setup_socket)
    if agent:
        agent.serve(caller.run_task, items_done)
    else:
        caller.run_task(items_done)

    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(EXIT_TIMEOUT)
    sys.exit()


def describe_exit(status: int) -> str:
    """Describes how a process ended, given its wait status."""
    if not os.WIFSIGNALED(status):
        return f"exited with code {os.WEXITSTATUS(status)}"
    number = os.WTERMSIG(status)
    advice = "; if it ran out of memory, pass more as memory=" if number == signal.SIGKILL else ""
    return f"was killed by signal {number} ({signal.strsignal(number)}){advice}"


def take_setup_socket() -> "int | None":
    """Returns the socket on which the agent awaits the end of the setup, if there is one. Hides the socket from subprocesses."""
    if "HODEI_SETUP_FD" not in os.environ:
        return None
    setup_socket = int(os.environ.pop("HODEI_SETUP_FD"))
    os.set_inheritable(setup_socket, False)
    return setup_socket


class StopSignal:
    """Notes that the parent has received SIGTERM, which stops the task.

    The parent keeps running, because the child receives the signal too, and may use the grace period to handle it.
    """

    def __init__(self) -> None:
        self.is_received = False
        signal.signal(signal.SIGTERM, self.note)

    def note(self, *_: object) -> None:
        self.is_received = True


def wait_for_child(child_pid: int, stop_signal: StopSignal) -> int:
    """Waits until the child has exited, and returns its wait status."""
    _, status = os.waitpid(child_pid, 0)

    # If the task is being stopped, the parent's own SIGTERM may still be on its way. Wait for that signal, so as not to report a crash.
    was_terminated = os.WIFSIGNALED(status) and os.WTERMSIG(status) == signal.SIGTERM
    if was_terminated and not stop_signal.is_received:
        time.sleep(STOP_SIGNAL_DELAY)
    return status


def record_crash(result: ResultFile, record_kinds: "list[int]", wait_status: int) -> None:
    """Records the child's death as the outcome of the running call. Raises `SetupError` if no call was running."""
    if record_kinds[-1:] != [RUNNING]:
        # The child died during its setup, so another child would die too.
        process = INITIALIZER_CRASHED if os.path.exists(INITIALIZING) else "the process that unpickles the call"
        raise SetupError(f"{process} {describe_exit(wait_status)}")

    result.end_with_text(CRASHED, f"the call's process {describe_exit(wait_status)}")


def supervise(agent: "Agent | None") -> bool:
    """Runs the calls in a child process, and replaces the child whenever it dies. Returns whether the last task has succeeded.

    `agent` is given only for a warm process, whose child runs one task after another.
    """
    setup_socket = take_setup_socket()
    stop_signal = StopSignal()

    # The kinds of the records in the task's result file. Each item that has run has one record.
    record_kinds: list[int] = []
    while not stop_signal.is_received:
        items_done = len(record_kinds)
        child_pid = os.fork()
        if child_pid == 0:
            run_child(items_done, agent, setup_socket)
        wait_status = wait_for_child(child_pid, stop_signal)

        if agent:
            agent.adopt_last_task()
            if agent.is_dismissed():
                # The child has answered all its tasks, and the agent will send no more.
                return True
            if agent.is_between_tasks():
                # No task needs finishing, so the next child waits for a new task.
                record_kinds = []
                continue

        # The child has exited during a task or at its end. The result file shows how far the child got.
        with open(RESULT, "r+b" if os.path.exists(RESULT) else "w+b") as file:
            result = ResultFile(file)
            record_kinds = result.kinds()
            is_task_over = record_kinds[-1:] in ([FINISHED], [CANNOT_LOAD], [INITIALIZER_FAILED])
            if stop_signal.is_received or is_task_over:
                break

            # A child exits on purpose after it has refused a strict call. Any other early exit is a crash.
            exited_after_refusal = len(record_kinds) > items_done and record_kinds[-1] == REFUSED
            if not exited_after_refusal:
                record_crash(result, record_kinds, wait_status)
    return has_succeeded(record_kinds)


def prepare(wanted: str) -> None:
    """Checks the Python version, and sets up the environment. If there are requirements, re-executes the runner in their venv."""
    if python_version() != wanted:
        advice = f"install it, name it with python=, or pass image='python:{wanted.split()[1]}'"
        raise Unfit(f"the worker {os.uname()[1]} has {python_version()}, and the call needs {wanted}: {advice}")

    sys.path.insert(0, os.path.abspath(HOME))
    failure = os.path.exists(ENVIRONMENT) and sent_module("worker._venvs").enter()
    if failure:
        raise Unfit(failure)

    for name in [f"{library}_NUM_THREADS" for library in THREAD_VARIABLES] + OTHER_THREAD_VARIABLES:
        os.environ.setdefault(name, os.environ.get("HODEI_CPUS", "1"))
    del sys.argv[1:]


def fail_all(error: SetupError) -> None:
    with open(RESULT, "r+b") as file:
        result = ResultFile(file)
        if result.kinds() == [CANNOT_LOAD]:
            file.truncate(0)
        result.fail(error)


def main(wanted: str) -> bool:
    open(RESULT, "wb").close()
    try:
        prepare(wanted)
        return supervise(sent_module("worker._warm").Agent(os.path.abspath(RESULT)) if "HODEI_WARM_FD" in os.environ else None)
    except SetupError as error:
        fail_all(error)
        return False


if __name__ == "__main__":
    os._exit(0 if main(sys.argv[1]) else 1)
