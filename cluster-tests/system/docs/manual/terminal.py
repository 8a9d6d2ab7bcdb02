"""One bash on a pseudo-terminal, which keeps its directory and variables from command to command."""

import os
import pty
import re
import select
import signal
import termios
import time
from pathlib import Path

COMMAND_TIMEOUT = 180
ROWS_AND_COLUMNS = (50, 200)
# Commands arrive on a pipe, so the terminal does not echo them. Each exit code follows its command's output on the terminal.
LOOP = r"""while IFS= read -r -d '' -u "$1" typed; do eval "$typed"; printf '\036%s\036' "$?" > /dev/tty; done"""
END = re.compile(rb"\x1e(\d+)\x1e")


class Terminal:
    def __init__(self) -> None:
        reader, self.commands = os.pipe()
        os.set_inheritable(reader, True)
        self.pid, self.screen = pty.fork()
        if self.pid == 0:
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            environment = os.environ | {"TERM": "xterm", "PAGER": "cat", "LANG": "C.UTF-8", "LC_ALL": "C.UTF-8"}
            os.execvpe("bash", ["bash", "-c", LOOP, "bash", str(reader)], environment)
        os.close(reader)
        termios.tcsetwinsize(self.screen, ROWS_AND_COLUMNS)

    def run(self, command: str) -> tuple[int | None, list[str]]:
        """Returns the exit code, or None after a timeout, and the lines that stay on the screen."""
        os.write(self.commands, command.encode() + b"\0")
        deadline = time.monotonic() + COMMAND_TIMEOUT
        written = b""
        while not (end := END.search(written)):
            if not select.select([self.screen], [], [], max(0, deadline - time.monotonic()))[0]:
                return None, render(written)
            written += os.read(self.screen, 65536)
        return int(end[1]), render(written[: end.start()])

    def write_file(self, name: str, content: str) -> None:
        """The name is relative to the shell's current directory."""
        path = Path(f"/proc/{self.pid}/cwd", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)

    def close(self) -> None:
        os.killpg(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)


def render(written: bytes) -> list[str]:
    """Drops colours, and the status lines that a program has erased or overwritten."""
    text = written.decode(errors="replace")
    text = re.sub(r"[^\n]*\r\x1b\[K", "", text)
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", text)
    lines = [line.rstrip("\r").rpartition("\r")[2].rstrip() for line in text.split("\n")]
    return lines if lines[-1] else lines[:-1]
