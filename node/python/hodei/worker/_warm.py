"""On the worker: lets one process run many tasks.

A *warm* process does not exit after a task. It *answers* the agent with the task's exit code, and waits for the next task on a socket.
Later tasks thus skip the start of Python, the imports and the initializer.

The runner has two processes: a *child* that runs the calls, and a *parent* that replaces the child if it dies (see `_runner`). Only the
child talks to the agent. It notes its current task in shared memory, so that the parent knows which task to continue after a crash.

Before it answers, the child cleans up after the calls. It waits for their threads, reseeds the random generators, and restores the
environment variables, the standard streams and the umask. If the cleanup fails, the child exits without an answer, and the task ends like a
task that is not warm.

The cleanup keeps the initializer's subprocesses, files, seeds and settings. It also keeps the files that imports have created (see
`_process_files`).

A small chunk comes with the agent's message instead of as a file. The task's result then leaves with the answer, if it is small too (see
`_inline_result`).
"""

import binascii
import json
import marshal
import mmap
import os
import signal
import sys
import threading
import time
import weakref
from concurrent.futures import thread as thread_pools
from contextlib import suppress

from ._inline_result import InlineResult
from ._process_files import CannotReset, ProcessFiles

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

# The states of the child. The first byte of the shared memory holds the state, and the task's variables, directory and chunk follow it.
WORKING, IDLE, DISMISSED = range(3)
SHARED_BYTES = 1 << 20
# Each of these modules starts a helper process that must live as long as this process. The agent is told not to kill it.
TRACKERS = ("multiprocessing.resource_tracker", "joblib.externals.loky.backend.resource_tracker")
# The agent's limits on the size of an answer, and on the number of processes or files to keep.
MAX_ANSWER_BYTES = 4096
MAX_KEPT = 64
# Seconds to wait for a call's threads. A thread that runs longer may be waiting for the process to exit.
THREAD_TIMEOUT = 1.0
THREAD_POLL_INTERVAL = 0.002


class Settings:
    """A snapshot of the process settings that a call may change: environment variables, standard streams and the umask."""

    def __init__(self) -> None:
        self._variables = _raw_variables()
        self._streams = sys.stdin, sys.stdout, sys.stderr
        self._descriptors = [os.dup(number) for number in range(3)]
        self._umask = os.umask(0o077)
        os.umask(self._umask)

    def restore(self) -> None:
        """Restores the snapshot. Raises an exception if a standard stream is no longer usable."""
        if self._variables != _raw_variables():
            variables = {os.fsdecode(name): os.fsdecode(value) for name, value in self._variables.items()}
            for name in os.environ.keys() - variables.keys():
                del os.environ[name]
            os.environ.update(variables)
        os.umask(self._umask)

        _flush(sys.stdout, sys.stderr, *self._streams)
        # Restore the stream objects before the descriptors. If a call has installed its own stream, dropping that stream may close the
        # descriptor. `dup2` then reopens it.
        sys.stdin, sys.stdout, sys.stderr = self._streams
        for number, copy in enumerate(self._descriptors):
            os.dup2(copy, number)
            os.close(copy)
        _flush(*self._streams)


class Threads:
    """Waits for the threads that a call has left running. As at the exit of Python, daemon threads are ignored."""

    def __init__(self) -> None:
        # The unfinished work items of all thread pools. An item stays alive from its submission until its callbacks have returned.
        self._items: weakref.WeakSet[object] = weakref.WeakSet()
        kind: Any = thread_pools._WorkItem
        create = kind.__init__

        def create_and_note(item: object, *args: object, **kwargs: object) -> None:
            create(item, *args, **kwargs)
            self._items.add(item)

        kind.__init__ = create_and_note

    def finish(self) -> bool:
        """Waits up to `THREAD_TIMEOUT` for the threads to become idle, and returns whether they did."""
        deadline = time.monotonic() + THREAD_TIMEOUT
        # Check twice, because a thread may submit a work item to a pool and exit during the first check.
        while self._have_work() or self._have_work():
            if time.monotonic() > deadline:
                return False
            time.sleep(THREAD_POLL_INTERVAL)
        return True

    def _have_work(self) -> bool:
        others = [it for it in threading.enumerate() if not (it.daemon or it is threading.main_thread())]
        # A thread of a thread pool is skipped here, because `_items` tracks its work items. The manager thread of a process pool is busy
        # only if it has `pending_work_items`. Any other thread counts as busy.
        return bool(self._items) or any(it not in thread_pools._threads_queues and getattr(it, "pending_work_items", True) for it in others)


class Agent:
    """The connection to the agent, which sends tasks to this warm process."""

    def __init__(self, result_path: str) -> None:
        self._socket = int(os.environ.pop("HODEI_WARM_FD"))
        os.set_inheritable(self._socket, False)
        self._shared = mmap.mmap(-1, SHARED_BYTES)
        # All environment variables that the agent has sent so far. Each task brings only the changed ones.
        self._task_variables = {"HODEI_WARM_ATTEMPT": os.environ["HODEI_WARM_ATTEMPT"]}
        # The task's chunk, if the agent has sent it inline.
        self.chunk: bytes | None = None
        self.result = InlineResult(result_path)

        self._settings: Settings | None = None
        self._threads = Threads()
        self.files = ProcessFiles(os.getcwd())
        # The processes that the initializer has left running.
        self._initializer_pids: set[int] = set()
        # The modules whose random generators the initializer has seeded. The others are reseeded after each task.
        self._seeded_modules: set[str] = set()
        # Whether the process must exit after this task, because resetting the directory would lose files that the initializer or an
        # import has written.
        self._must_exit = False
        # The spare value that `random.gauss` had cached before the initializer ran (see `begin_initializer`).
        self._gauss_next: object = None

        self._begin({}, os.getcwd(), None)

    def serve(self, run_task: "Callable[[int], int | None]", items_done: int) -> None:
        """Runs tasks until the agent closes the socket, or until the process cannot be reset.

        `items_done` is the number of items of the first task that an earlier child has already run.
        """
        while self._shared[0] == WORKING or self._await_task():
            exit_code = run_task(items_done)
            if exit_code is None or not (answer := self._end_task(exit_code)):
                return
            self._shared[0] = IDLE
            items_done = 0
            os.write(self._socket, answer)

    def adopt_last_task(self) -> None:
        """Takes on the exited child's last task, and saves its result if the child has not answered. Only the parent calls this."""
        # The next child must not stay warm. The files that imports and the initializer created already exist when it starts, so it cannot
        # tell which files to keep.
        self._must_exit = True

        variables, directory, self.chunk = marshal.loads(self._shared[1:])
        self._task_variables.update(variables)
        os.environ.update(variables)
        os.chdir(directory)
        if self._shared[0] == WORKING:
            self.result.save()

    def is_between_tasks(self) -> bool:
        """Returns whether the child has answered its last task, and has not begun another."""
        return self._shared[0] == IDLE

    def is_dismissed(self) -> bool:
        return self._shared[0] == DISMISSED

    def begin_initializer(self) -> None:
        import random

        self.files.begin_initializer()
        # Prepare to detect whether the initializer calls `random.seed`. `gauss` caches a spare value in the generator's state. `seed`
        # clears that value, but other draws do not.
        random.gauss(0, 1)
        self._gauss_next = random.getstate()[-1]

    def end_initializer(self) -> None:
        import random

        self._initializer_pids = _descendants()
        if changed := self.files.end_initializer():
            advice = "write to a new file or directory to keep the process"
            print(f"hodei: the initializer has changed {min(changed)!r} among the inputs, so each task runs it: {advice}", file=sys.stderr)
            self._must_exit = True

        if random.getstate()[-1] != self._gauss_next:
            self._seeded_modules.add("random")
        # Detect a call of `numpy.random.seed`, which clears the seed sequence of NumPy's global generator.
        with suppress(KeyError, AttributeError):
            if sys.modules["numpy.random"].mtrand._rand._bit_generator._seed_seq is None:
                self._seeded_modules.add("numpy.random")

    def begin_calls(self) -> None:
        """Marks the end of the setup. The settings and files that exist now are restored after the task."""
        self.files.begin_calls()
        self._settings = Settings()

    def _await_task(self) -> bool:
        """Waits for the agent's next task, and enters it. Returns False if the agent has closed the socket."""
        line = b""
        # A read cannot go past the end of the line, because the agent sends no further task until it has the answer.
        while not line.endswith(b"\n"):
            try:
                part = os.read(self._socket, 1 << 16)
            except OSError:
                part = b""
            if not part:
                self._shared[0] = DISMISSED
                # An older agent may have adopted the last task. It finds the result only as a file.
                with suppress(OSError):
                    self.result.save()
                return False
            line += part

        task = json.loads(line)
        chunk = binascii.a2b_base64(task["task_file_base64"]) if "task_file_base64" in task else None
        self._begin({**task["variables"], "HODEI_WARM_ATTEMPT": task["attempt"]}, task["directory"], chunk)
        self.files.begin_task()
        return True

    def _begin(self, variables: "dict[str, str]", directory: str, chunk: "bytes | None") -> None:
        # Discard the last result before the state changes, or the parent could save it as the result of this task.
        self.result.discard()
        self.chunk = chunk
        self._task_variables.update(variables)
        note = marshal.dumps((self._task_variables, directory, chunk))
        self._shared[1 : 1 + len(note)] = note
        self._shared[0] = WORKING
        os.environ.update(variables)
        os.chdir(directory)

    def _end_task(self, exit_code: int) -> "bytes | None":
        """Resets the process after a task, and returns the answer for the agent. Returns None if the process must exit instead."""
        # Cancel any alarm that a call has set, or it would go off in a later task.
        signal.alarm(0)
        if self._must_exit:
            return None

        # The agent will kill every process of the task that is not listed here.
        kept_pids = {*_own_processes(), *self._initializer_pids}
        if len(kept_pids) > MAX_KEPT:
            return None

        # If a call has left a child process or a thread running, exit. Python then waits for them, as in a task that is not warm.
        if _has_multiprocessing_child(ignored_pids=kept_pids) or not self._threads.finish():
            return None

        self._reseed_generators()

        # Restore the settings and the files. The answer tells the agent which processes and files to keep.
        settings, self._settings = self._settings, None
        attempt = self._task_variables["HODEI_WARM_ATTEMPT"]
        try:
            if settings:
                settings.restore()
            kept_files = self.files.end_task()
            answer = {"attempt": attempt, "exit_code": exit_code, "stay": True, "keep": [*kept_pids], "keep_files": [*kept_files]}
            line = self._answer_line({**answer, "takes_task_file": True})
        except CannotReset as error:
            print(f"hodei: {error}", file=sys.stderr)
            return None
        except Exception:
            # For example, a call has closed a standard stream.
            return None

        fits_limits = len(kept_files) <= MAX_KEPT and len(line) <= MAX_ANSWER_BYTES
        return line if fits_limits else None

    def _answer_line(self, answer: "dict[str, object]") -> bytes:
        """Encodes an answer. A result that is in memory goes with it, or to disk if the line would be too long."""
        content = self.result.content()
        if content is not None:
            line = _line({**answer, "output_base64": binascii.b2a_base64(content, newline=False).decode()})
            if len(line) <= MAX_ANSWER_BYTES:
                return line
            self.result.save()
        return _line(answer)

    def _reseed_generators(self) -> None:
        """Reseeds the global random generators, so that a call's seed does not carry over to the next task. An initializer's seed stays."""
        for module in {"random", "numpy.random"} - self._seeded_modules:
            if seed := getattr(sys.modules.get(module), "seed", None):
                seed()


def _raw_variables() -> "dict[Any, Any]":
    """Copies the environment variables without decoding them, which would take longer than an empty call."""
    return dict(getattr(os.environ, "_data", os.environ))


def _line(message: "dict[str, object]") -> bytes:
    return json.dumps(message, ensure_ascii=False).encode() + b"\n"


def _has_multiprocessing_child(ignored_pids: "set[int]") -> bool:
    children: list[Any] = getattr(sys.modules.get("multiprocessing"), "active_children", list)()
    return any(child.pid not in ignored_pids for child in children)


def _flush(*streams: "Any") -> None:
    for stream in filter(None, streams):
        stream.flush()


def _descendants() -> "set[int]":
    """Returns the ids of this process and its descendants.

    A daemon is no longer a child of the process that started it. It is recognized by the inherited variable `HODEI_WARM_ID` instead.
    """
    mark = f"HODEI_WARM_ID={os.environ.get('HODEI_WARM_ID')}".encode()
    parents = {}
    found = {os.getpid()}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc") if os.path.isdir("/proc") else [])):
        with suppress(OSError, IndexError):
            with open(f"/proc/{pid}/stat", "rb") as file:
                parents[pid] = int(file.read().rpartition(b")")[2].split()[1])
            with open(f"/proc/{pid}/environ", "rb") as file:
                if mark in file.read().split(b"\0"):
                    found.add(pid)

    while more := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= more
    return found


def _own_processes() -> "list[int]":
    trackers = [getattr(getattr(sys.modules.get(module), "_resource_tracker", None), "_pid", None) for module in TRACKERS]
    return [os.getpid(), *filter(None, trackers)]
