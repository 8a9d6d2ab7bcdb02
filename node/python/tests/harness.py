"""What the tests start: clusters of real processes, clients in processes of their own, and a proxy that breaks connections."""

import itertools
import json
import os
import select
import signal
import socket
import socketserver
import subprocess
import sys
import textwrap
import threading
import time
import venv
from contextlib import suppress
from pathlib import Path

import psutil

import hodei

REPOSITORY = Path(__file__).resolve().parents[3]
PROGRAMS = Path(os.environ.get("HODEI_BIN_DIR", REPOSITORY / "target/debug")).resolve()
DEADLINE = 90
# Below the ephemeral range, so that no outgoing connection takes the port of a node that is down.
PORT, HTTP_PORT = 7652, 7653

_host_numbers = itertools.count(2)


def fresh_host():
    """A loopback address that no other process uses."""
    return f"127.{os.getpid() >> 8 & 255}.{os.getpid() & 255}.{next(_host_numbers)}"


def eventually(condition):
    """Returns the first true value of a function."""
    deadline = time.monotonic() + DEADLINE
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.05)
    return value


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def write_checkout(files: dict[str, str]) -> None:
    """Writes the files, and makes the current directory a checkout, in which `.gitignore` counts."""
    Path(".git").mkdir()
    write(files)


def is_gone(process):
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


class Member:
    """A node or an agent. Its output is beside its directory."""

    def __init__(self, fleet, name, host=None):
        self.directory = fleet.directory / name
        self.log = self.directory.with_suffix(".log")
        self.address, self.http_address = f"{host}:{PORT}", f"{host}:{HTTP_PORT}"
        self.process, self._env = None, fleet.env

    def start(self, program, *arguments):
        with self.log.open("ab") as log:
            command = [PROGRAMS / program, *arguments, "--data-dir", self.directory]
            self.process = subprocess.Popen(command, env=self._env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def is_ready(self):
        assert self.process.poll() is None, self.log.read_text()
        return "ready" in self.log.read_text().splitlines()

    def kill(self):
        self.process.kill()
        self.process.wait()


class Fleet:
    """A cluster on loopback. In `env` it is the default of the command line. Its jobs get a Python without any package."""

    def __init__(self, directory, *, nodes, agents, slots):
        self.directory, self.slots = directory, slots
        self.env = {"HOME": str(directory), "TMPDIR": str(directory), "PATH": f"{directory}/python/bin:/usr/bin:/bin"}
        self.identity = directory / "node0/admin"
        self.nodes = [Member(self, f"node{number}", fresh_host()) for number in range(nodes)]
        self.agents = [Member(self, f"agent{number}") for number in range(agents)]

    def start(self):
        venv.create(self.directory / "python", symlinks=True)
        first, *others = self.nodes
        self._start_node(first, "init")
        # Before the other nodes join, no election can interrupt these.
        tokens = {member: self.token("node" if member in others else "agent") for member in others + self.agents}
        self.cli("scheduler", "set", "--set-aside-flaps=0")
        for node in others:
            self._start_node(node, "join", first.address, "--token", tokens[node])
        for agent in self.agents:
            self._start_agent(agent, "--token", tokens[agent])
        self.heal()

    def _start_node(self, node, *arguments):
        node.start("hodei-node", *arguments, "--listen", node.address, "--http", node.http_address)
        eventually(node.is_ready)

    def _start_agent(self, agent, *arguments):
        servers = ",".join(node.address for node in self.nodes)
        agent.start("hodei-agent", "--server", servers, f"--capacity={self.slots}", "--drain-timeout=1s", *arguments)

    def add_agent(self, *arguments, env=None):
        agent = Member(self, f"agent{len(self.agents)}")
        agent._env = {**self.env, **(env or {})}
        self.agents.append(agent)
        self._start_agent(agent, "--token", self.token("agent"), *arguments)
        eventually(lambda: sum(worker["state"] == "Ready" for worker in self.json("worker", "list")) == len(self.agents))

    def heal(self):
        """Restarts what was killed, and waits until the cluster is whole and idle."""
        for node in self.nodes:
            if node.process.poll() is not None:
                node.start("hodei-node", "run")
        for agent in self.agents:
            if agent.process.poll() is not None:
                self._start_agent(agent)
        eventually(lambda: all(node["healthy"] and node["role"] == "voter" for node in self.json("cluster", "status")["nodes"]))
        self.cancel_all()
        eventually(lambda: sum(worker["state"] == "Ready" for worker in self.json("worker", "list")) == len(self.agents))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for member in (member for member in self.agents + self.nodes if member.process):
            # An agent ends its jobs only if it is asked to stop.
            if member in self.agents:
                member.process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    member.process.wait(DEADLINE)
            member.kill()

    def cli(self, *arguments, output="quiet", input=None, check=True):
        command = [PROGRAMS / "hodei-node", f"--request-timeout={DEADLINE}s", f"--output={output}", *map(str, arguments)]
        done = subprocess.run(command, env=self.env, input=input or "", capture_output=True, text=True)
        assert not (check and done.returncode), done.stderr
        return done.stdout.strip()

    def json(self, *arguments):
        return json.loads(self.cli(*arguments, output="json"))

    def token(self, role):
        return self.cli("token", "create", "--role", role)

    def key(self, scope):
        return self.cli("key", "create", "--name=test", "--scope", scope)

    def leader(self):
        status = eventually(lambda: (status := self.json("cluster", "status"))["leader"] and status)
        return self.node_at(next(node["address"] for node in status["nodes"] if node["id"] == status["leader"]))

    def node_at(self, address):
        return next(node for node in self.nodes if node.address == address)

    def open_jobs(self):
        return self.cli("job", "list", "--state=pending", "--state=scheduled", "--state=running").split()

    def cancel_all(self):
        if jobs := self.open_jobs():
            self.cli("job", "cancel", *jobs, check=False)
            eventually(lambda: not self.open_jobs())

    def connect(self, address=None, **options):
        return hodei.connect(address or self.nodes[0].address, **{"identity": self.identity, **options})


class Client(subprocess.Popen):
    """A script in a process of its own. It has `hodei` and the test's `gate`."""

    def __init__(self, code, gate, env):
        prelude = f"import hodei, pathlib; from gate import Gate; gate = Gate(pathlib.Path({str(gate.directory)!r}))\n"
        path = [env.get("PYTHONPATH"), Path(hodei.__file__).parents[1], Path(__file__).parent]
        env = {**env, "PYTHONPATH": ":".join(map(str, filter(None, path)))}
        command = [sys.executable, "-u", "-c", prelude + textwrap.dedent(code)]
        super().__init__(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def line(self):
        return self.stdout.readline().strip()

    def interrupt(self):
        """Presses Ctrl-C as soon as the script blocks."""
        eventually(lambda: psutil.Process(self.pid).status() == psutil.STATUS_SLEEPING)
        self.send_signal(signal.SIGINT)


class Proxy(socketserver.ThreadingTCPServer):
    """Passes connections on to `target`, and ends one in place of a block of an answer if `cuts(request, passed)` is true.

    `request` is what the client has sent since the last answer, and `passed` counts the bytes of the connection's answers.
    """

    def __init__(self, target, cuts):
        super().__init__((fresh_host(), 0), None)
        self.address = "{}:{}".format(*self.server_address)
        self._target, self._cuts, self._clients = tuple(target.split(":")), cuts, []
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def finish_request(self, client, _):
        self._clients.append(client)
        request, passed = b"", 0
        with suppress(OSError), socket.create_connection(self._target) as node:
            while block := (source := select.select([client, node], [], [])[0][0]).recv(1 << 16):
                if source is client:
                    request += block
                    node.sendall(block)
                elif self._cuts(request, passed):
                    return
                else:
                    request, passed = b"", passed + len(block)
                    client.sendall(block)

    def server_close(self):
        self.shutdown()
        for client in self._clients:
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)
        super().server_close()
