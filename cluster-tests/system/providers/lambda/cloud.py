"""moto's Lambda on loopback, with what moto lacks: asynchronous invocations that run under awslambdaric, their deadline, and faults.

usage: cloud.py DIRECTORY PORT SHARED

Each invocation takes an idle `environment`, or a new one. At the function's timeout, all processes of the environment get SIGKILL.

`POST /faults` replaces the faults with those of a JSON object:

  error        {"path": "part of the URL", "code": "…", "status": 429, "after": false}. With `after`, only the response is lost
  copies       how often each event is delivered
  function     keys that GetFunction adds to the configuration
  concurrency  the reserved concurrency that it reports

`GET /state` returns the invocations, and how often each error has happened. DIRECTORY/NUMBER.log has an environment's output.
"""

import contextlib
import io
import json
import logging
import os
import queue
import signal
import subprocess
import sys
import sysconfig
import threading
import time
import uuid
import zipfile
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from moto.awslambda.models import lambda_backends
from moto.core import DEFAULT_ACCOUNT_ID
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug import Request, Response
from werkzeug.serving import make_server
from werkzeug.test import Client

REGION = "eu-west-1"
MAX_EVENT_BYTES = 1 << 20
INIT_TIMEOUT = 60


def error(code: str, status: int) -> Any:
    return Response('{"Type": "User", "message": "emulated"}', status, {"X-Amzn-ErrorType": code})


class RuntimeApi(BaseHTTPRequestHandler):
    server: "Environment"

    def do_GET(self) -> None:
        self.server.answers.put(b"ready")
        event, deadline = self.server.events.get()
        self.send_response(200)
        self.send_header("Lambda-Runtime-Aws-Request-Id", str(uuid.uuid4()))
        self.send_header("Lambda-Runtime-Deadline-Ms", str(int(deadline * 1000)))
        self.send_header("Lambda-Runtime-Invoked-Function-Arn", self.server.function.function_arn)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(event)))
        self.end_headers()
        self.wfile.write(event)

    def do_POST(self) -> None:
        self.server.answers.put(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(202)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


class Environment(ThreadingHTTPServer):
    def __init__(self, function: Any, directory: Path, shared: str) -> None:
        super().__init__(("127.0.0.1", 0), RuntimeApi)
        self.function, self.directory, self.is_busy = function, directory, True
        self.events: queue.Queue[tuple[bytes, float]] = queue.Queue()
        self.answers: queue.Queue[bytes] = queue.Queue()
        threading.Thread(target=self.serve_forever, daemon=True).start()
        zipfile.ZipFile(io.BytesIO(function.code_bytes)).extractall(directory / "code")
        variables = function.environment_vars | {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "AWS_LAMBDA_RUNTIME_API": f"127.0.0.1:{self.server_port}",
            "AWS_LAMBDA_FUNCTION_MEMORY_SIZE": str(function.memory_size),
            "AWS_SECRET_ACCESS_KEY": "of-the-role",
        }
        script = [Path(__file__).with_name("environment"), directory, shared, directory / "code", sysconfig.get_path("platlib")]
        command = ["unshare", "--pid", "--mount", "--fork", *map(str, script), function.handler]
        with open(directory.with_suffix(".log"), "w") as log:
            self.process = subprocess.Popen(
                command, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def run(self, event: bytes) -> str:
        """Returns the handler's response. After anything else, the environment stays busy."""
        try:
            self.answers.get(timeout=INIT_TIMEOUT)
            self.events.put((event, time.time() + self.function.timeout))
            response = self.answers.get(timeout=self.function.timeout).decode()
            self.is_busy = False
            return response
        except queue.Empty:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            return "killed"


class Cloud:
    def __init__(self, directory: Path, shared: str) -> None:
        self.directory, self.shared = directory, shared
        self.moto = Client(DomainDispatcherApplication(create_backend_app))
        self.lock = threading.Lock()
        self.faults: dict[str, Any] = {}
        self.errors: Counter[str] = Counter()
        self.invocations: list[dict[str, Any]] = []
        self.environments: list[Environment] = []

    def handle(self, request: Any) -> Any:
        with self.lock:
            if request.path == "/faults":
                self.faults = json.loads(request.get_data())
                return Response()
            if request.path == "/state":
                return Response(json.dumps({"invocations": self.invocations, "errors": self.errors}))
            fault = self.faults.get("error")
            if not fault or fault["path"] not in request.path:
                return self.act(request)
            self.errors[fault["code"]] += 1
            if fault.get("after"):
                self.act(request)
            return error(fault["code"], fault["status"])

    def act(self, request: Any) -> Any:
        if request.path.endswith("/invocations"):
            return self.invoke(request)
        answer = self.moto.open(request.full_path, method=request.method, headers=list(request.headers), data=request.get_data())
        if request.method == "GET" and "Configuration" in (body := json.loads(answer.data)):
            body["Configuration"] |= self.faults.get("function", {})
            # moto omits a reserved concurrency of 0.
            if "concurrency" in self.faults:
                body["Concurrency"] = {"ReservedConcurrentExecutions": self.faults["concurrency"]}
            return Response(json.dumps(body))
        return Response(answer.data, answer.status_code, list(answer.headers))

    def invoke(self, request: Any) -> Any:
        if request.headers.get("X-Amz-Invocation-Type") != "Event" or len(request.get_data()) > MAX_EVENT_BYTES:
            return error("InvalidParameterValueException", 400)
        function = lambda_backends[DEFAULT_ACCOUNT_ID][REGION].get_function(unquote(request.path.split("/")[-2]))
        for _ in range(self.faults.get("copies", 1)):
            environment = next((one for one in self.environments if one.function is function and not one.is_busy), None)
            if environment is None:
                environment = Environment(function, self.directory / str(len(self.environments)), self.shared)
                self.environments.append(environment)
            environment.is_busy = True
            self.invocations.append({"environment": str(environment.directory), "pid": environment.process.pid, "response": None})
            threading.Thread(target=self.run, args=(environment, request.get_data(), self.invocations[-1]), daemon=True).start()
        return Response(status=202)

    def run(self, environment: Environment, event: bytes, invocation: dict[str, Any]) -> None:
        started = time.monotonic()
        response = environment.run(event)
        with self.lock:
            invocation.update(response=response, seconds=int(time.monotonic() - started), timeout=environment.function.timeout)


if __name__ == "__main__":
    logging.getLogger("werkzeug").setLevel(logging.WARNING)
    cloud = Cloud(Path(sys.argv[1]), sys.argv[3])
    make_server("127.0.0.1", int(sys.argv[2]), Request.application(cloud.handle), threaded=True).serve_forever()
