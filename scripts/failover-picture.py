#!/usr/bin/env python3
"""Draws the README's picture from a real run: a job prints lines while the leader is killed.

usage: scripts/failover-picture.py DIRECTORY_WITH_THE_PROGRAMS > docs/pictures/failover.svg

The script starts three nodes and an agent on loopback, and notes when they log their events and when each line reaches a reader on
another node. It draws nothing unless the job succeeds in its first attempt, with every line once.
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import IO

PORT = 50151
NODES = (1, 2, 3)
LINES = 60
LINES_BEFORE_KILL = 25
JOB = f"for i in $(seq {LINES}); do echo $i; sleep 0.1; done"
WAIT_TIMEOUT = 60.0

WIDTH = 860
LEFT_MARGIN = 130
RIGHT_MARGIN = 20
TOP_MARGIN = 44
ROW_HEIGHT = 34
BAR_HEIGHT = 24
TEXT = "#1f2328"
GREY = "#e6e9ed"
BLUE = "#0b62c4"
GREEN = "#1a7f37"
RED = "#cf222e"


@dataclass
class Run:
    """What happened, in seconds since the job's first line."""

    killed_at: float
    new_leader: int
    elected_at: float
    new_gateway: int
    reconnected_at: float
    line_times: list[float]


class Process:
    """A background process. Each line of its output is kept with its time of arrival."""

    def __init__(self, command: list[str], env: dict[str, str], stderr: int) -> None:
        self.lines: list[tuple[float, str]] = []
        self.popen = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, text=True)
        threading.Thread(target=self._read, args=(self.popen.stdout,), daemon=True).start()

    def _read(self, output: IO[str]) -> None:
        for line in output:
            self.lines.append((time.monotonic(), line.strip()))

    def time_of(self, message: str, after: float = 0.0) -> float | None:
        return next((at for at, line in self.lines if at > after and message in line), None)

    def stop(self) -> None:
        self.popen.terminate()
        try:
            self.popen.wait(timeout=10)
        except subprocess.TimeoutExpired:
            self.popen.kill()


class Cluster:
    """Three nodes and an agent. Node 1 leads, and has the agent's stream."""

    def __init__(self, programs: Path, cleanup: ExitStack) -> None:
        self._programs = programs
        self._cleanup = cleanup
        self._home = cleanup.enter_context(tempfile.TemporaryDirectory())
        self._env = {"HOME": self._home, "PATH": os.environ["PATH"]}

        self.nodes = {1: self._start_node(1, "init")}
        for number in NODES[1:]:
            self.nodes[number] = self._start_node(number, "join", address(1), "--token", self._token("node"))
        wait_until("all nodes vote", lambda: self.call(1, "cluster", "status", "-o", "json").count('"voter"') == len(NODES))

        self.start("hodei-agent", "--server", address(1), "--token", self._token("agent"), "--data-dir", f"{self._home}/agent")
        wait_until("the agent is connected", lambda: self.nodes[1].time_of("worker attached") is not None)

    def start(self, program: str, *arguments: str, stderr: int = subprocess.STDOUT) -> Process:
        process = Process([str(self._programs / program), *arguments], self._env, stderr)
        self._cleanup.callback(process.stop)
        return process

    def call(self, node: int, *arguments: str) -> str:
        command = [str(self._programs / "hodei-node"), "--server", address(node), *arguments]
        return subprocess.check_output(command, env=self._env, text=True, timeout=WAIT_TIMEOUT).strip()

    def first_to_log(self, message: str, after: float) -> tuple[float, int]:
        """When the first node logged this message, and that node's number."""
        times = {number: node.time_of(message, after) for number, node in self.nodes.items()}
        return min((at, number) for number, at in times.items() if at is not None)

    def _start_node(self, number: int, *verb: str) -> Process:
        node = self.start("hodei-node", *verb, "--data-dir", f"{self._home}/node{number}", "--listen", address(number), "--http", "off")
        wait_until(f"node {number} is ready", lambda: any(line == "ready" for _, line in node.lines))
        return node

    def _token(self, role: str) -> str:
        return self.call(1, "token", "create", "--role", role, "-o", "quiet")


def address(node: int) -> str:
    return f"127.0.0.{node}:{PORT}"


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.01)


def kill_leader_during_job(cluster: Cluster) -> Run:
    job = cluster.call(3, "job", "submit", "--hold", "-o", "quiet", "--", "bash", "-c", JOB)
    reader = cluster.start("hodei-node", "--server", address(3), "job", "logs", "--follow", job, stderr=subprocess.DEVNULL)
    cluster.call(3, "job", "release", job)

    wait_until("the first lines have arrived", lambda: len(reader.lines) >= LINES_BEFORE_KILL)
    if any(cluster.nodes[number].time_of("leading") or cluster.nodes[number].time_of("worker attached") for number in NODES[1:]):
        sys.exit("the leadership or the agent has left node 1 before the kill; try again")
    killed_at = time.monotonic()
    cluster.nodes[1].popen.kill()

    wait_until("the log has ended", lambda: reader.popen.poll() is not None)
    result = json.loads(cluster.call(3, "job", "get", job, "-o", "json"))
    if (result["state"], result["attempt"]) != ("Succeeded", 1):
        sys.exit("the job has not succeeded in its first attempt")
    if [line for _, line in reader.lines] != [str(number + 1) for number in range(LINES)]:
        sys.exit("the log has lost or repeated a line")

    start = reader.lines[0][0]
    elected_at, new_leader = cluster.first_to_log("leading", killed_at)
    reconnected_at, new_gateway = cluster.first_to_log("worker attached", killed_at)
    line_times = [at - start for at, _ in reader.lines]
    return Run(killed_at - start, new_leader, elected_at - start, new_gateway, reconnected_at - start, line_times)


class Timeline:
    """An SVG picture with rows of bars, and seconds from left to right."""

    def __init__(self, rows: list[str], seconds: float) -> None:
        self._rows = rows
        self._seconds = seconds
        self._bottom = self._top(rows[-1]) + ROW_HEIGHT
        self._shapes: list[str] = []

        for row in rows:
            self._text(LEFT_MARGIN - 12, self._top(row) + 17, row, TEXT, "end")
        for second in range(int(seconds) + 1):
            self._text(self._x(second), self._bottom + 14, f"{second} s", TEXT, "middle")

    def bar(self, row: str, start: float, end: float, colour: str, label: str) -> None:
        self._rectangle(self._x(start), self._top(row), self._x(end) - self._x(start), BAR_HEIGHT, colour)
        self._text(self._x(start) + 8, self._top(row) + 17, label, TEXT if colour == GREY else "#fff", "start")

    def tick(self, row: str, at: float) -> None:
        self._rectangle(self._x(at) - 1.5, self._top(row), 3, BAR_HEIGHT, GREEN)

    def event(self, at: float, label: str) -> None:
        self._rectangle(self._x(at) - 1, TOP_MARGIN - 12, 2, self._bottom - TOP_MARGIN + 8, RED)
        self._text(self._x(at), TOP_MARGIN - 20, label, RED, "middle")

    def svg(self, title: str) -> str:
        height = self._bottom + 28
        size = f'width="{WIDTH}" height="{height}"'
        head = [
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="14">',
            f"<title>{title}</title>",
            f'<rect {size} rx="8" fill="#fff"/>',
        ]
        return "\n".join([*head, *self._shapes, "</svg>"])

    def _x(self, seconds: float) -> float:
        return LEFT_MARGIN + seconds / self._seconds * (WIDTH - LEFT_MARGIN - RIGHT_MARGIN)

    def _top(self, row: str) -> int:
        return TOP_MARGIN + self._rows.index(row) * ROW_HEIGHT

    def _rectangle(self, x: float, y: float, width: float, height: float, colour: str) -> None:
        self._shapes.append(f'<rect x="{x:.1f}" y="{y}" width="{width:.1f}" height="{height}" fill="{colour}"/>')

    def _text(self, x: float, y: float, text: str, colour: str, anchor: str) -> None:
        self._shapes.append(f'<text x="{x:.1f}" y="{y}" fill="{colour}" text-anchor="{anchor}">{text}</text>')


def draw(run: Run) -> str:
    end = run.line_times[-1]
    timeline = Timeline([*(f"node {number}" for number in NODES), "agent", "job", "log on node 3"], end)

    timeline.bar("node 1", 0, run.killed_at, BLUE, "leader")
    for number in NODES[1:]:
        timeline.bar(f"node {number}", 0, end, GREY, "follower")
    election_ms = (run.elected_at - run.killed_at) * 1000
    timeline.bar(f"node {run.new_leader}", run.elected_at, end, BLUE, f"leader, {election_ms:.0f} ms later")

    timeline.bar("agent", 0, run.killed_at, GREY, "connected to node 1")
    timeline.bar("agent", run.reconnected_at, end, GREY, f"connected to node {run.new_gateway}")
    timeline.bar("job", 0, end, GREEN, f"one attempt, {LINES} lines of output")
    for at in run.line_times:
        timeline.tick("log on node 3", at)

    timeline.event(run.killed_at, "kill -9 the leader")
    return timeline.svg("The leader is killed during a job. Another node takes over, and the job and its log continue.")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)

    with ExitStack() as cleanup:
        run = kill_leader_during_job(Cluster(Path(sys.argv[1]).resolve(), cleanup))
    print(draw(run))


if __name__ == "__main__":
    main()
