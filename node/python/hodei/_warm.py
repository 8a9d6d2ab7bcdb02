"""On the worker: the runner's side of the protocol for warm processes. It travels with the runner, and needs only the standard library.

The child that makes the calls also talks to the agent, so a task does not wake the parent. The child notes each task in memory that
both share. If it dies, the parent thus knows which task to continue.
"""

import json
import marshal
import mmap
import os
import signal
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

# The first byte of the shared memory. After it come the task's variables and its directory.
WORKING, IDLE, DISMISSED = range(3)
SHARED_BYTES = 1 << 20
# These modules start a helper that lasts as long as the process.
TRACKERS = ("multiprocessing.resource_tracker", "joblib.externals.loky.backend.resource_tracker")


class Agent:
    def __init__(self) -> None:
        self._socket = int(os.environ.pop("HODEI_WARM_FD"))
        os.set_inheritable(self._socket, False)
        self._shared = mmap.mmap(-1, SHARED_BYTES)
        # All variables that the agent has sent. It sends only changes.
        self._task_variables = {"HODEI_WARM_ATTEMPT": os.environ["HODEI_WARM_ATTEMPT"]}
        self._noted: dict[str, str] | None = None
        self._begin({}, os.getcwd())

    def serve(self, run_task: "Callable[[int], bool]", done: int) -> None:
        """Runs tasks until the agent closes the socket. Of the first, `done` items have ended."""
        while self._shared[0] == WORKING or self._await_task():
            has_succeeded, done = run_task(done), 0
            self._reset()
            answer = {"attempt": self._task_variables["HODEI_WARM_ATTEMPT"], "exit_code": int(not has_succeeded), "keep": _own_processes()}
            self._shared[0] = IDLE
            os.write(self._socket, json.dumps(answer).encode() + b"\n")

    def take_over(self) -> bool:
        """In the parent, after the child has exited: enters the child's last task, and returns whether that is unanswered."""
        variables, directory = marshal.loads(self._shared[1:])
        self._task_variables.update(variables)
        os.environ.update(variables)
        os.chdir(directory)
        return self._shared[0] == WORKING

    def is_dismissed(self) -> bool:
        return self._shared[0] == DISMISSED

    def note_variables(self) -> None:
        self._noted = os.environ.copy()

    def reset_variables(self) -> None:
        noted, self._noted = self._noted, None
        if noted is not None and noted != (now := os.environ.copy()):
            for name in now.keys() - noted.keys():
                del os.environ[name]
            os.environ.update(noted)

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
        return True

    def _begin(self, variables: "dict[str, str]", directory: str) -> None:
        self._task_variables.update(variables)
        note = marshal.dumps((self._task_variables, directory))
        self._shared[1 : 1 + len(note)] = note
        self._shared[0] = WORKING
        os.environ.update(variables)
        os.chdir(directory)

    def _reset(self) -> None:
        """What a call has set for itself must not reach the next task."""
        signal.alarm(0)
        self.reset_variables()
        for module in ("random", "numpy.random"):
            if seed := getattr(sys.modules.get(module), "seed", None):
                seed()
        for stream in (sys.stdout, sys.stderr):
            if stream and not getattr(stream, "closed", False):
                stream.flush()


def _own_processes() -> "list[int]":
    trackers = [getattr(getattr(sys.modules.get(module), "_resource_tracker", None), "_pid", None) for module in TRACKERS]
    return [os.getpid(), *filter(None, trackers)]
