"""moto's EC2 on loopback, with what moto lacks: instances that boot, their consoles, ClientToken, and faults.

usage: cloud.py DIRECTORY PORT

`POST /faults` replaces the faults with those of a JSON object:

  errors      [{"action": "RunInstances", "code": "…", "status": 400, "if": "part of the request", "after": false}, …]
              With `after`, the action is carried out and only its response is lost.
  hidden_for  seconds for which DescribeInstances does not show a new instance
  page_size   the most instances in a response
  boot        false: new instances stay pending
  notice      true: the metadata service, which is at /latest here, announces a spot interruption

DIRECTORY/requests has a line of JSON for each request, and DIRECTORY/errors the code of each injected error. DIRECTORY/INSTANCE has an
instance's user data, console and disk.
"""

import base64
import email
import gzip
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from moto.core import DEFAULT_ACCOUNT_ID
from moto.ec2.models import ec2_backends
from moto.ec2.models.instances import InstanceState, StateReason
from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug import Request, Response
from werkzeug.serving import make_server
from werkzeug.test import Client

REGION = "eu-west-1"
KILL_TIMEOUT = 60


def error(code: str, status: int) -> Any:
    return Response(f"<Response><Errors><Error><Code>{code}</Code><Message>emulated</Message></Error></Errors></Response>", status)


def scripts(user_data: bytes) -> dict[str, bytes]:
    """The scripts that cloud-init would find, by their names."""
    if user_data.startswith(b"\x1f\x8b"):
        user_data = gzip.decompress(user_data)
    if user_data.startswith(b"#!"):
        return {"part-001": user_data}
    parts = {part.get_filename("part-001"): part.get_payload(decode=True) for part in email.message_from_bytes(user_data).walk()}
    return {name: content for name, content in parts.items() if isinstance(content, bytes) and content.startswith(b"#!")}


class Cloud:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.moto = Client(create_backend_app("ec2"))
        self.backend = ec2_backends[DEFAULT_ACCOUNT_ID][REGION]
        self.lock = threading.Lock()
        self.faults: dict[str, Any] = {}
        self.tokens: dict[str, tuple[dict[str, str], Any]] = {}
        self.launched_at: dict[str, float] = {}
        self.machines: dict[str, subprocess.Popen[bytes]] = {}

    def handle(self, request: Any) -> Any:
        with self.lock:
            if request.path == "/faults":
                self.faults = json.loads(request.get_data())
                return Response()
            if request.path.startswith("/latest/"):
                return self.metadata(request)
            form = request.form.to_dict()
            with open(self.directory / "requests", "a") as log:
                print(json.dumps(form), file=log)
            for fault in self.faults.get("errors", []):
                if fault["action"] == form.get("Action") and fault.get("if", "") in json.dumps(form):
                    if fault.get("after"):
                        self.act(form, request)
                    with open(self.directory / "errors", "a") as log:
                        print(fault["code"], file=log)
                    return error(fault["code"], fault.get("status", 400))
            return self.act(form, request)

    def metadata(self, request: Any) -> Any:
        if (request.method, request.path) == ("PUT", "/latest/api/token") and "X-aws-ec2-metadata-token-ttl-seconds" in request.headers:
            return Response("token")
        if request.headers.get("X-aws-ec2-metadata-token") != "token":
            return Response(status=401)
        return Response('{"action": "terminate", "time": "2030-01-01T00:00:00Z"}') if self.faults.get("notice") else Response(status=404)

    def act(self, form: dict[str, str], request: Any) -> Any:
        def forward(**changes: str) -> Any:
            response = self.moto.post("/", data=form | changes, headers={"Authorization": request.headers.get("Authorization", "")})
            return Response(response.data, response.status_code)

        match form.get("Action"):
            case "RunInstances":
                if earlier := self.tokens.get(form["ClientToken"]):
                    return earlier[1] if earlier[0] == form else error("IdempotentParameterMismatch", 400)
                user_data = base64.b64decode(form["UserData"])
                if len(user_data) > 16 << 10:
                    return error("InvalidParameterValue", 400)
                response = forward()
                if response.status_code == 200:
                    self.tokens[form["ClientToken"]] = (form, response)
                    self.boot(next(one for one in self.backend.all_instances() if one.id not in self.launched_at), user_data)
                return response
            case "DescribeInstances" if "InstanceId.1" not in form:
                everything, newest = self.backend.reservations, time.monotonic() - self.faults.get("hidden_for", 0)
                self.backend.reservations = {id: one for id, one in everything.items() if self.launched_at[one.instances[0].id] <= newest}
                response = forward(MaxResults=str(self.faults.get("page_size", 1000)))
                self.backend.reservations = everything
                return response
            case "TerminateInstances" if (id := form["InstanceId.1"]) in self.machines:
                self.shut_down(id)
                return Response("<TerminateInstancesResponse/>")
            case "GetConsoleOutput":
                output = base64.b64encode(b"[0.0] Linux\r\n" + (self.directory / form["InstanceId"] / "console").read_bytes()).decode()
                return Response(f"<GetConsoleOutputResponse><output>{output}</output></GetConsoleOutputResponse>")
        return forward()

    def boot(self, instance: Any, user_data: bytes) -> None:
        self.launched_at[instance.id] = time.monotonic()
        home = self.directory / instance.id
        (home / "scripts").mkdir(parents=True)
        (home / "console").touch()
        for name, content in scripts(user_data).items():
            (home / "scripts" / name).write_bytes(content)
            (home / "scripts" / name).chmod(0o700)
        if not self.faults.get("boot", True):
            instance._state = InstanceState("pending", 0)
            return
        command = [
            "unshare",
            "--mount",
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child",
            str(Path(__file__).parent.parent / "common/machine"),
            str(home),
        ]
        self.machines[instance.id] = subprocess.Popen(command, env={"PATH": os.defpath}, stdin=subprocess.DEVNULL)
        threading.Thread(target=self.await_power_off, args=[instance], daemon=True).start()

    def shut_down(self, id: str) -> None:
        instance, machine = self.backend.get_instance(id), self.machines[id]
        if instance.state == "running":
            instance._state = InstanceState("shutting-down", 32)
            subprocess.run(["pkill", "-TERM", "--parent", str(machine.pid)])
            timer = threading.Timer(KILL_TIMEOUT, machine.kill)
            timer.daemon = True
            timer.start()

    def await_power_off(self, instance: Any) -> None:
        self.machines[instance.id].wait()
        with self.lock:
            del self.machines[instance.id]
            by_itself = instance.state == "running"
            if by_itself and instance.instance_initiated_shutdown_behavior != "terminate":
                instance.stop()
            else:
                instance.terminate()
            if by_itself:
                instance.state_reason = StateReason("Client.InstanceInitiatedShutdown", "Client.InstanceInitiatedShutdown")


def main() -> None:
    cloud = Cloud(Path(sys.argv[1]))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        make_server("127.0.0.1", int(sys.argv[2]), Request.application(cloud.handle), threaded=True).serve_forever()
    finally:
        for machine in list(cloud.machines.values()):
            machine.kill()


if __name__ == "__main__":
    main()
