"""On the worker: the runner's side of the protocol for warm processes.

The child that runs the calls also talks to the agent, so a new task does not wake the parent. The child records each task in shared memory.
If the child dies, the parent therefore knows which task to continue.

The initializer's subprocesses, files, random seeds and settings last as long as the process, and so do the files of imports
(`_process_files`). Whatever a call leaves behind is finished or reset before the child answers the agent. If that is impossible, the child
exits without an answer, and the task ends exactly like a cold one.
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

# The child's state, which is the first byte of the shared memory. The task's variables and directory follow it.
WORKING, IDLE, DISMISSED = range(3)
SHARED_BYTES = 1 << 20
# These modules start a helper process that lives as long as this process, and that the agent must not kill.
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
        self._variables = os.environ.copy()
        self._streams = sys.stdin, sys.stdout, sys.stderr
        self._descriptors = [os.dup(number) for number in range(3)]
        self._umask = os.umask(0o077)
        os.umask(self._umask)

    def restore(self) -> None:
        """Restores the snapshot. Raises an exception if a standard stream is no longer usable."""
        if self._variables != (now := os.environ.copy()):
            for name in now.keys() - self._variables.keys():
                del os.environ[name]
            os.environ.update(self._variables)
        os.umask(self._umask)

        _flush(sys.stdout, sys.stderr, *self._streams)
        # Restore the stream objects first: dropping a call's wrapper may close the descriptor, which `dup2` then reopens.
        sys.stdin, sys.stdout, sys.stderr = self._streams
        for number, copy in enumerate(self._descriptors):
            os.dup2(copy, number)
            os.close(copy)
        _flush(*self._streams)


class Threads:
    """Detects unfinished work in the threads that Python would wait for at exit."""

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
        # Check twice, because a thread may hand work to a pool and exit during the first check.
        while self._have_work() or self._have_work():
            if time.monotonic() > deadline:
                return False
            time.sleep(THREAD_POLL_INTERVAL)
        return True

    def _have_work(self) -> bool:
        others = [it for it in threading.enumerate() if not (it.daemon or it is threading.main_thread())]
        # A thread pool's threads are covered by `_items`. A process pool's manager thread is idle if it has no `pending_work_items`.
        return bool(self._items) or any(it not in thread_pools._threads_queues and getattr(it, "pending_work_items", True) for it in others)


class Agent:
    """The connection to the agent, which sends tasks to this warm process."""

    def __init__(self) -> None:
        self._socket = int(os.environ.pop("HODEI_WARM_FD"))
        os.set_inheritable(self._socket, False)
        self._shared = mmap.mmap(-1, SHARED_BYTES)
        # All environment variables that the agent has sent so far. Each task brings only the changed ones.
        self._task_variables = {"HODEI_WARM_ATTEMPT": os.environ["HODEI_WARM_ATTEMPT"]}

        self._settings: Settings | None = None
        self._threads = Threads()
        self.files = ProcessFiles(os.getcwd())
        # The processes that the initializer has left running.
        self._processes: set[int] = set()
        # The modules whose random generators the initializer has seeded. The others are reseeded after each task.
        self._seeded: set[str] = set()
        # Whether the process must exit after this task, because resetting the directory would undo work of the initializer or an import.
        self._must_exit = False
        # The spare value that `random.gauss` had cached before the initializer ran (see `begin_initializer`).
        self._gauss_next: object = None

        self._begin({}, os.getcwd())

    def serve(self, run_task: "Callable[[int], int | None]", done: int) -> None:
        """Runs tasks until the agent closes the socket or a task requires an exit. `done` items of the first task have already ended."""
        while self._shared[0] == WORKING or self._await_task():
            exit_code = run_task(done)
            if exit_code is None or not (answer := self._end_task(exit_code)):
                return
            self._shared[0] = IDLE
            done = 0
            os.write(self._socket, answer)

    def take_over(self) -> bool:
        """In the parent, after the child has exited: adopts the child's last task, and returns whether that task is still unanswered."""
        # The next child must not stay warm. It finds the files of imports and the initializer in place, and cannot tell which to keep.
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
        # Detect seeding: `gauss` caches a spare value in the generator's state, which `seed` clears and other draws leave alone.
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
        # NumPy's `seed` clears the seed sequence from which the global generator was created.
        with suppress(KeyError, AttributeError):
            if sys.modules["numpy.random"].mtrand._rand._bit_generator._seed_seq is None:
                self._seeded.add("numpy.random")

    def begin_calls(self) -> None:
        """Marks the end of the setup. The settings and files that exist now are restored after the task."""
        self.files.begin_calls()
        self._settings = Settings()

    def _await_task(self) -> bool:
        """Waits for the agent's next task, and enters it. Returns False if the agent has closed the socket."""
        line = b""
        # A read never goes past the line, because the agent sends nothing more until it has the answer.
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
        """Resets the process after a task, and returns the answer for the agent. Returns None if the process must exit instead."""
        signal.alarm(0)
        if self._must_exit:
            return None

        keep = {*_own_processes(), *self._processes}
        # A cold process would wait for its multiprocessing children at exit, so a call's children rule out staying warm.
        children: list[Any] = getattr(sys.modules.get("multiprocessing"), "active_children", list)()
        if len(keep) > MAX_KEPT or any(child.pid not in keep for child in children) or not self._threads.finish():
            return None

        # Reseed the generators, so that a call's seed does not carry over to the next task.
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
    """Returns the ids of this process and its descendants.

    A daemon has lost its parent, so it is recognized by the `HODEI_WARM_ID` that it has inherited.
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
