"""On the worker: the runner's side of the protocol for warm processes.

The child that makes the calls also talks to the agent, so a task does not wake the parent. The child notes each task in memory that
both share. If it dies, the parent thus knows which task to continue.

What the initializer leaves belongs to the process: its subprocesses, files, seeds and settings. So do the files of imports
(`_process_files`). What a call leaves is finished or reset before the answer. If it cannot be, the child exits without an answer, so the
task ends exactly as a cold one.
"""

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

from ._process_files import CannotReset, ProcessFiles

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

# The first byte of the shared memory. After it come the task's variables and its directory.
WORKING, IDLE, DISMISSED = range(3)
SHARED_BYTES = 1 << 20
# These modules start a helper that lasts as long as the process.
TRACKERS = ("multiprocessing.resource_tracker", "joblib.externals.loky.backend.resource_tracker")
# The agent's limits for an answer.
MAX_ANSWER_BYTES = 4096
MAX_KEPT = 64
# Seconds. A thread that takes longer may be waiting for the exit of the process.
THREAD_TIMEOUT = 1.0
THREAD_POLL_INTERVAL = 0.002


class Settings:
    """What a call may set for itself."""

    def __init__(self) -> None:
        self._variables = os.environ.copy()
        self._streams = sys.stdin, sys.stdout, sys.stderr
        self._descriptors = [os.dup(number) for number in range(3)]
        self._umask = os.umask(0o077)
        os.umask(self._umask)

    def restore(self) -> None:
        """Raises an exception if a standard stream is no longer usable."""
        if self._variables != (now := os.environ.copy()):
            for name in now.keys() - self._variables.keys():
                del os.environ[name]
            os.environ.update(self._variables)
        os.umask(self._umask)
        _flush(sys.stdout, sys.stderr, *self._streams)
        # A wrapper that is dropped here closes the stream or the descriptor under it.
        sys.stdin, sys.stdout, sys.stderr = self._streams
        for number, copy in enumerate(self._descriptors):
            os.dup2(copy, number)
            os.close(copy)
        _flush(*self._streams)


class Threads:
    """Tells whether the threads that Python waits for at its exit have work."""

    def __init__(self) -> None:
        # An item of a thread pool lives from its submission until its callbacks have returned.
        self._items: weakref.WeakSet[object] = weakref.WeakSet()
        kind: Any = thread_pools._WorkItem
        create = kind.__init__

        def create_and_note(item: object, *args: object, **kwargs: object) -> None:
            create(item, *args, **kwargs)
            self._items.add(item)

        kind.__init__ = create_and_note

    def finish(self) -> bool:
        """Returns whether they have finished their work in time."""
        deadline = time.monotonic() + THREAD_TIMEOUT
        # Twice, because a thread may hand work to a pool and exit in between.
        while self._have_work() or self._have_work():
            if time.monotonic() > deadline:
                return False
            time.sleep(THREAD_POLL_INTERVAL)
        return True

    def _have_work(self) -> bool:
        others = [it for it in threading.enumerate() if not (it.daemon or it is threading.main_thread())]
        # The thread that manages a process pool has `pending_work_items`.
        return bool(self._items) or any(it not in thread_pools._threads_queues and getattr(it, "pending_work_items", True) for it in others)


class Agent:
    def __init__(self) -> None:
        self._socket = int(os.environ.pop("HODEI_WARM_FD"))
        os.set_inheritable(self._socket, False)
        self._shared = mmap.mmap(-1, SHARED_BYTES)
        # All variables that the agent has sent. It sends only changes.
        self._task_variables = {"HODEI_WARM_ATTEMPT": os.environ["HODEI_WARM_ATTEMPT"]}
        self._settings: Settings | None = None
        self._threads = Threads()
        self.files = ProcessFiles(os.getcwd())
        # The processes that the initializer has left, and the modules whose generators it has seeded.
        self._processes: set[int] = set()
        self._seeded: set[str] = set()
        # Whether resetting the directory would undo work of the initializer or of an import.
        self._must_exit = False
        # The last part of the state of `random` before the initializer.
        self._gauss_next: object = None
        self._begin({}, os.getcwd())

    def serve(self, run_task: "Callable[[int], int | None]", done: int) -> None:
        """Runs tasks until the agent closes the socket, or one needs the process to exit. Of the first, `done` items have ended."""
        while self._shared[0] == WORKING or self._await_task():
            exit_code = run_task(done)
            if exit_code is None or not (answer := self._end_task(exit_code)):
                return
            self._shared[0], done = IDLE, 0
            os.write(self._socket, answer)

    def take_over(self) -> bool:
        """In the parent, after the child has exited: enters the child's last task, and returns whether that is unanswered."""
        # The imports and the initializer of the next child find their files in place, and so cannot tell which to keep.
        self._must_exit = True
        variables, directory = marshal.loads(self._shared[1:])
        self._task_variables.update(variables)
        os.environ.update(variables)
        os.chdir(directory)
        return self._shared[0] == WORKING

    def is_dismissed(self) -> bool:
        return self._shared[0] == DISMISSED

    def begin_initializer(self) -> None:
        import random

        self.files.begin_initializer()
        # This stores a second number in the state. Seeding drops it, and other draws do not.
        random.gauss(0, 1)
        self._gauss_next = random.getstate()[-1]

    def end_initializer(self) -> None:
        import random

        self._processes = _descendants()
        if changed := self.files.end_initializer():
            advice = "write to a new file or directory to keep the process"
            print(f"hodei: the initializer has changed {min(changed)!r} among the inputs, so each task runs it: {advice}", file=sys.stderr)
            self._must_exit = True

        if random.getstate()[-1] != self._gauss_next:
            self._seeded.add("random")
        # NumPy's `seed` drops the sequence that the generator was created from.
        with suppress(KeyError, AttributeError):
            if sys.modules["numpy.random"].mtrand._rand._bit_generator._seed_seq is None:
                self._seeded.add("numpy.random")

    def begin_calls(self) -> None:
        """What the imports have set or created until now stays."""
        self.files.begin_calls()
        self._settings = Settings()

    def _await_task(self) -> bool:
        line = b""
        # The agent sends nothing more before the answer.
        while not line.endswith(b"\n"):
            try:
                part = os.read(self._socket, 1 << 16)
            except OSError:
                part = b""
            if not part:
                self._shared[0] = DISMISSED
                return False
            line += part
        task = json.loads(line)
        self._begin({**task["variables"], "HODEI_WARM_ATTEMPT": task["attempt"]}, task["directory"])
        self.files.begin_task()
        return True

    def _begin(self, variables: "dict[str, str]", directory: str) -> None:
        self._task_variables.update(variables)
        note = marshal.dumps((self._task_variables, directory))
        self._shared[1 : 1 + len(note)] = note
        self._shared[0] = WORKING
        os.environ.update(variables)
        os.chdir(directory)

    def _end_task(self, exit_code: int) -> "bytes | None":
        """The answer, if the process can stay."""
        signal.alarm(0)
        if self._must_exit:
            return None

        keep = {*_own_processes(), *self._processes}
        # Python waits for these at its exit, too.
        children: list[Any] = getattr(sys.modules.get("multiprocessing"), "active_children", list)()
        if len(keep) > MAX_KEPT or any(child.pid not in keep for child in children) or not self._threads.finish():
            return None
        for module in {"random", "numpy.random"} - self._seeded:
            if seed := getattr(sys.modules.get(module), "seed", None):
                seed()
        settings, self._settings = self._settings, None
        attempt = self._task_variables["HODEI_WARM_ATTEMPT"]
        try:
            if settings:
                settings.restore()
            files = self.files.end_task()
            answer = {"attempt": attempt, "exit_code": exit_code, "stay": True, "keep": [*keep], "keep_files": [*files]}
            line = json.dumps(answer, ensure_ascii=False).encode() + b"\n"
        except CannotReset as error:
            print(f"hodei: {error}", file=sys.stderr)
            return None
        except Exception:
            return None
        return line if len(files) <= MAX_KEPT and len(line) <= MAX_ANSWER_BYTES else None


def _flush(*streams: "Any") -> None:
    for stream in filter(None, streams):
        stream.flush()


def _descendants() -> "set[int]":
    """A daemon has lost its parent, and is known by a variable that it has inherited."""
    mark = f"HODEI_WARM_ID={os.environ.get('HODEI_WARM_ID')}".encode()
    parents, found = {}, {os.getpid()}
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
