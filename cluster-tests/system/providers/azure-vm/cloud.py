"""Azure's compute API and metadata service on loopback, with VMs that run their custom data on this machine.

usage: cloud.py DIRECTORY PORT

Requests and responses must agree with the SDK's model classes. A VM's disks, NIC and public address are resources of their own, which
outlive it unless the request says otherwise. A VM that powers off stays.

  GET /billed       a line for each resource that exists
  POST /evict       announces the eviction of all running spot VMs, and evicts them 30 s later
  POST /reset/VM    a crash and a new boot
  POST /fail/VM     an extension fails, and the VM keeps running
  POST /faults      replaces the faults with those of a JSON object:

    errors          [{"call": "PUT", "if": "part of the request", "status": 409, "code": "…", "message": "…"}, …]
                    `call` is a pattern for the start of "METHOD PATH", with "VM " before it if a VM calls. With status 0, the request is
                    carried out and its response is lost. With "only": [2, 3], only the second and third match fail.
    boot            false: new VMs stay in the state Creating, and are stopped
    creation_fails  an error code with which new VMs fail after the response
    only_if         a pattern for the start of "PRIORITY SIZE", which limits `creation_fails`
    deletion_fails  true: deletions fail after the response
    maintenance_in  seconds until the redeployment that is announced to all VMs
    no_power_state  true: lists have no power states
    page_size       the most VMs in a response
    age             seconds by which new VMs seem older

DIRECTORY/requests has a line of JSON for each request to the compute API, and DIRECTORY/events one for each fault that has happened.
DIRECTORY/VM has a VM's custom data, console and disk.
"""

import base64
import datetime
import enum
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import typing
from collections.abc import Callable
from dataclasses import dataclass
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

from azure.mgmt.compute import models

Json = dict[str, Any]
Response = tuple[int, Any]

# In seconds.
CREATION_TIME, DELETION_TIME, NOTICE_TIME, SHUTDOWN_TIMEOUT = 0.5, 1, 30, 60
COMPUTE = "/subscriptions/s/providers/Microsoft.Compute"
GROUP = "/subscriptions/s/resourceGroups/workers/providers"
VMS = f"{GROUP}/Microsoft.Compute/virtualMachines"
IDENTITY = f"{GROUP}/Microsoft.ManagedIdentity/userAssignedIdentities/worker"
GALLERY_IMAGE = "/subscriptions/t/resourceGroups/images/providers/Microsoft.Compute/galleries/g/images/data/versions/1.0.0"
MARKETPLACE = f"{COMPUTE}/locations/westeurope/publishers/Debian/artifacttypes/vmimage/offers/debian-12/skus/12/versions"
# The LUNs of each image's data disks.
IMAGES = {"0.9.0": [], "0.10.0": [3], GALLERY_IMAGE: [0, 1]}
SIZES = {
    "Standard_D2s_v5": {"vCPUs": "2", "MemoryGB": "8", "CpuArchitectureType": "x64"},
    "Standard_D2ps_v5": {"vCPUs": "2", "MemoryGB": "8", "CpuArchitectureType": "Arm64"},
    "Standard_E8-2s_v5": {"vCPUs": "8", "vCPUsAvailable": "2", "MemoryGB": "64", "CpuArchitectureType": "x64"},
    "Standard_D4s_v5": {"vCPUs": "4", "MemoryGB": "16", "CpuArchitectureType": "x64"},
    "Standard_D8s_v5": {"vCPUs": "8", "MemoryGB": "32", "CpuArchitectureType": "x64"},
    "Standard_NC4as_T4_v3": {"vCPUs": "4", "MemoryGB": "28", "GPUs": "1", "CpuArchitectureType": "x64"},
}
# The gallery image also demands Trusted Launch.
PLANS = {image: {"name": f"plan-{number}", "publisher": "p", "product": "o"} for number, image in enumerate(["0.9.0", GALLERY_IMAGE])}
VM_TOKEN = "token-of-the-identity"


class Rejection(Exception):
    def __init__(self, status: int, code: str, message: str = "emulated") -> None:
        self.response = status, {"error": {"code": code, "message": message}}


def require(condition: Any, message: str) -> None:
    if not condition:
        raise Rejection(400, "InvalidParameter", message)


def fields_of(model: Any) -> dict[str, tuple[Any, bool]]:
    """The type of each key of a model class, and whether a request may have the key."""
    model({})  # The SDK fills its tables when it creates the first instance.
    hints = typing.get_type_hints(model, localns={"_models": models})
    return {one._rest_name: (hints[name], one._visibility != ["read"]) for name, one in model._attr_to_rest_field.items()}


def validate(value: Any, kind: Any, path: str, is_request: bool) -> None:
    """The SDK itself passes on unknown keys, wrong types and unknown values of enumerations."""
    origin, arguments = typing.get_origin(kind), [one for one in typing.get_args(kind) if one is not type(None)]
    if origin is typing.Union:
        # An enumeration is Union[str, Enum]. That of the sizes is no longer maintained.
        validate(value, str if arguments[-1] is models.VirtualMachineSizeTypes else arguments[-1], path, is_request)
    elif origin in (list, dict):
        require(isinstance(value, origin), f"{path}: expected a {origin.__name__}")
        for key, item in value.items() if origin is dict else enumerate(value):
            validate(item, arguments[-1], f"{path}.{key}", is_request)
    elif issubclass(kind, enum.Enum):
        require(value in [one.value for one in kind], f"{path}: unknown value {value}")
    elif kind.__module__.startswith(models.__name__):
        require(isinstance(value, dict), f"{path}: expected an object")
        fields = fields_of(kind)
        for key, item in value.items():
            require(key in fields and (fields[key][1] or not is_request), f"{path}.{key}: unknown key")
            validate(item, fields[key][0], f"{path}.{key}", is_request)
        for key, (hint, is_writable) in fields.items() if is_request else ():
            require(key in value or not is_writable or type(None) in typing.get_args(hint), f"{path}.{key} is missing")
    else:
        require(type(value) is (str if kind is datetime.datetime else kind), f"{path}: expected {kind.__name__}")


def checked(value: Json, model: Any) -> Json:
    validate(value, model, "response", False)
    return value


def parts_of(properties: Json) -> dict[str, bool]:
    """The resources that Azure creates for a VM, and whether it deletes each with the VM."""
    storage, network = properties["storageProfile"], properties["networkProfile"]
    reference = storage["imageReference"]
    image = reference.get("id") or reference["version"].replace("latest", "0.10.0")
    require(image in IMAGES, "unknown image")
    disks: dict[int, Json] = {lun: {} for lun in IMAGES[image]} | {disk["lun"]: disk for disk in storage.get("dataDisks", [])}
    options = {"OS disk": storage["osDisk"]} | {f"data disk {lun}": disk for lun, disk in disks.items()}
    require("networkApiVersion" in network, "networkApiVersion is missing")
    for interface in network["networkInterfaceConfigurations"]:
        options[f"NIC {interface['name']}"] = interface["properties"]
        for address in interface["properties"]["ipConfigurations"]:
            if public := address["properties"].get("publicIPAddressConfiguration"):
                options[f"public address {public['name']}"] = public.get("properties", {})
    return {part: one.get("deleteOption") == "Delete" for part, one in options.items()}


@dataclass
class Vm:
    name: str
    request: Json
    parts: dict[str, bool]
    created_at: datetime.datetime
    provisioning: str = "creating"
    power: str | None = "stopped"
    is_evicted: bool = False
    machine: "subprocess.Popen[bytes] | None" = None

    def view(self, with_power: bool) -> Json:
        power = [{"code": f"PowerState/{self.power}"}] if self.power and with_power else []
        return {"statuses": [{"code": f"ProvisioningState/{self.provisioning}", "message": "emulated"}, *power]}

    def model(self, **more: Any) -> Json:
        state = {"provisioningState": self.provisioning.partition("/")[0].title(), "timeCreated": self.created_at.isoformat()}
        properties = self.request["properties"] | state | more
        return checked(self.request | {"id": f"{VMS}/{self.name}", "name": self.name, "properties": properties}, models.VirtualMachine)

    def status_only(self, with_power: bool) -> Json:
        brief = {"id": f"{VMS}/{self.name}".replace("workers", "WORKERS"), "name": self.name, "location": "westeurope"}
        return checked(brief | {"properties": {"instanceView": self.view(with_power)}}, models.VirtualMachine)


class Cloud:
    def __init__(self, directory: Path, url: str) -> None:
        self.directory, self.url = directory, url
        self.lock = threading.Lock()
        self.faults: Json = {}
        self.vms: dict[str, Vm] = {}
        self.detached: list[str] = []

    def log(self, file: str, line: Json) -> None:
        with open(self.directory / file, "a") as log:
            print(json.dumps(line), file=log)

    def later(self, seconds: float, action: Callable[[], Any]) -> None:
        def run() -> None:
            with self.lock:
                action()

        timer = threading.Timer(seconds, run)
        timer.daemon = True
        timer.start()

    def handle(self, method: str, target: str, headers: Any, body: str) -> Response:
        path, query = urlsplit(target).path, dict(parse_qsl(urlsplit(target).query))
        if path.startswith("/metadata/"):
            require(headers["Metadata"] == "true" and "api-version" in query, "the header Metadata or api-version is missing")
            return self.metadata(path, query)
        if not path.startswith("/subscriptions/"):
            return self.control(path, body)
        require("api-version" in query, "api-version is missing")
        # The node's calls have no token. The identity's role has one permission.
        if (token := headers["Authorization"]) is not None and (token != f"Bearer {VM_TOKEN}" or method != "DELETE"):
            raise Rejection(403, "AuthorizationFailed")
        call = f"{'VM ' if token else ''}{method} {path}"
        self.log("requests", {"call": call, "body": json.loads(body or "null")})
        for fault in self.faults.get("errors", []):
            if re.match(fault["call"], call) and fault.get("if", "") in body:
                fault["matches"] = fault.get("matches", 0) + 1
                if "only" in fault and fault["matches"] not in fault["only"]:
                    continue
                self.log("events", fault)
                if fault["status"]:
                    raise Rejection(fault["status"], fault["code"], fault.get("message", "emulated"))
                try:
                    self.compute(method, path, query, headers, body)
                finally:
                    raise ConnectionAbortedError
        return self.compute(method, path, query, headers, body)

    def control(self, path: str, body: str) -> Response:
        match path.split("/")[1:]:
            case ["faults"]:
                self.faults = json.loads(body)
            case ["billed"]:
                attached = [f"{name}: {part}" for name, vm in self.vms.items() for part in ("VM", *vm.parts)]
                return 200, "".join(f"{line}\n" for line in attached + self.detached)
            case ["evict"]:
                for vm in self.vms.values():
                    self.announce_eviction(vm)
            case ["reset", name]:
                self.reset(self.vms[name])
            case ["fail", name]:
                self.vms[name].provisioning = "failed/VMExtensionProvisioningError"
            case ["console", name]:
                return 200, "[0.0] Linux\r\n" + (self.directory / name / "console").read_text().replace("\n", "\r\n") + "\0" * 100
            case _:
                raise Rejection(404, "UnknownPath")
        return 200, ""

    def metadata(self, path: str, query: dict[str, str]) -> Response:
        if path == "/metadata/identity/oauth2/token":
            require(query.get("msi_res_id") == IDENTITY and query.get("resource") == f"{self.url}/", "unknown identity or resource")
            return 200, {"access_token": VM_TOKEN, "refresh_token": "", "token_type": "Bearer"}
        require(path == "/metadata/scheduledevents", "unknown path")
        events: list[Json] = [{"EventType": "Preempt" if vm.is_evicted else "Freeze", "Resources": [name]} for name, vm in self.vms.items()]
        for event in events:
            event["NotBefore"] = formatdate(time.time() + NOTICE_TIME, usegmt=True)
        if "maintenance_in" in self.faults:
            not_before = formatdate(time.time() + self.faults["maintenance_in"], usegmt=True)
            events += [{"EventType": "Redeploy", "Resources": [name], "NotBefore": not_before} for name in self.vms]
            self.log("events", {"announced": not_before})
        return 200, {"DocumentIncarnation": 1, "Events": events}

    def compute(self, method: str, path: str, query: dict[str, str], headers: Any, body: str) -> Response:
        if not path.startswith(f"{VMS}/"):
            require(method == "GET", "unknown method")
            return 200, self.read(path, query)
        name, _, action = path.removeprefix(f"{VMS}/").partition("/")
        vm = self.vms.get(name)
        if (method, action) == ("PUT", ""):
            if vm:
                raise (
                    Rejection(412, "PreconditionFailed") if headers["If-None-Match"] == "*" else Rejection(409, "PropertyChangeNotAllowed")
                )
            return 201, self.create(name, json.loads(body)).model()
        if (method, action) == ("DELETE", ""):
            if vm:
                self.delete(vm)
            return 202 if vm else 204, ""
        if not vm:
            raise Rejection(404, "ResourceNotFound")
        if (method, action) == ("POST", "retrieveBootDiagnosticsData"):
            require(vm.request["properties"]["diagnosticsProfile"]["bootDiagnostics"]["enabled"], "no boot diagnostics")
            return 200, checked({"serialConsoleLogBlobUri": f"{self.url}/console/{name}"}, models.RetrieveBootDiagnosticsDataResult)
        require((method, action) == ("GET", ""), "unknown operation")
        return 200, vm.model(instanceView=vm.view(True)) if query.get("$expand") == "instanceView" else vm.model()

    def read(self, path: str, query: dict[str, str]) -> Any:
        if path == VMS:
            return self.page(path, query, Vm.model)
        if path == f"{COMPUTE}/virtualMachines" and query.get("statusOnly") == "true":
            return self.page(path, query, lambda vm: vm.status_only(not self.faults.get("no_power_state")))
        if path == f"{COMPUTE}/skus":
            require(query.get("$filter") == "location eq 'westeurope'", "the list of all regions has 100 MB")
            pairs = {name: [{"name": key, "value": value} for key, value in has.items()] for name, has in SIZES.items()}
            skus: list[Json] = [{"resourceType": "virtualMachines", "name": name, "capabilities": has} for name, has in pairs.items()]
            skus.append(skus[0] | {"name": "Standard_D2s_v4", "restrictions": [{"type": "Location", "values": ["westeurope"]}]})
            return {"value": [checked(sku, models.ResourceSku) for sku in [*skus, {"resourceType": "disks", "name": "Premium_LRS"}]]}
        path = path.replace("/skus/12-gen2/", "/skus/12/")
        if path == MARKETPLACE:
            return [checked({"name": name}, models.VirtualMachineImageResource) for name in ("0.10.0", "0.9.0")]
        if (image := path.removeprefix(f"{MARKETPLACE}/")) in IMAGES:
            disks = {"dataDiskImages": [{"lun": lun} for lun in IMAGES[image]]}
            if image == GALLERY_IMAGE:
                return checked({"properties": {"storageProfile": disks | {"osDiskImage": {"sizeInGB": 40}}}}, models.GalleryImageVersion)
            found = checked({"properties": disks | ({"plan": PLANS[image]} if image in PLANS else {})}, models.VirtualMachineImage)
            # The SDK's model lacks this key.
            found["properties"]["osDiskImage"] = {"sizeInGb": 150}
            return found
        if path == GALLERY_IMAGE.partition("/versions/")[0]:
            demands = {"purchasePlan": PLANS[GALLERY_IMAGE], "features": [{"name": "SecurityType", "value": "TrustedLaunch"}]}
            return checked({"properties": demands}, models.GalleryImage)
        raise Rejection(404, "NotFound" if path.startswith("/subscriptions/s/") else "SubscriptionNotFound")

    def page(self, path: str, query: dict[str, str], show: Callable[[Vm], Json]) -> Json:
        names, size = sorted(name for name in self.vms if name > query.get("after", "")), self.faults.get("page_size", 50)
        link = f"{self.url}{path}?{urlencode(query | {'after': names[size - 1]})}" if len(names) > size else None
        return {"value": [show(self.vms[name]) for name in names[:size]], "nextLink": link}

    def create(self, name: str, request: Json) -> Vm:
        validate(request, models.VirtualMachine, "vm", True)
        properties = request["properties"]
        custom_data = base64.b64decode(properties["osProfile"].pop("customData"), validate=True)
        require(len(custom_data) <= 65535 and len(name) <= 64, "the custom data or the name is too long")
        require(properties["hardwareProfile"]["vmSize"] in SIZES, "unknown size")
        require("evictionPolicy" not in properties or properties.get("priority") == "Spot", "only spot VMs have an eviction policy")
        require(properties["osProfile"]["linuxConfiguration"]["ssh"]["publicKeys"][0]["keyData"].startswith("ssh-rsa "), "invalid key")
        reference = properties["storageProfile"]["imageReference"]
        require(request.get("plan") == PLANS.get(reference.get("id") or reference["version"]), "the plan is not that of the image")
        is_trusted = properties.get("securityProfile", {}).get("securityType") == "TrustedLaunch"
        require(is_trusted == ("id" in reference), "the security type is not that of the image")
        has_identity = IDENTITY in request.get("identity", {}).get("userAssignedIdentities", {})
        require(has_identity or b"oauth2/token" not in custom_data, "the VM uses an identity that it does not have")
        urls = re.findall(rb"https?://[\w.:-]+(?=/(?:metadata|subscriptions))", custom_data)
        require(set(urls) <= {self.url.encode()}, "the custom data names another server")
        now = datetime.datetime.now(datetime.timezone.utc)
        vm = self.vms[name] = Vm(name, request, parts_of(properties), now - datetime.timedelta(seconds=self.faults.get("age", 0)))
        home = self.directory / name
        shutil.rmtree(home, ignore_errors=True)
        (home / "scripts").mkdir(parents=True)
        (home / "console").touch()
        (home / "scripts/part-001").write_bytes(custom_data)
        (home / "scripts/part-001").chmod(0o700)
        offer = f"{properties.get('priority', 'Regular')} {properties['hardwareProfile']['vmSize']}"
        if (code := self.faults.get("creation_fails")) and re.match(self.faults.get("only_if", ""), offer):
            vm.power = "creating"
            self.later(CREATION_TIME, lambda: vars(vm).update(provisioning=f"failed/{code}", power=None))
        elif self.faults.get("boot", True):
            self.later(CREATION_TIME, lambda: vm.provisioning == "creating" and self.boot(vm))
        return vm

    def boot(self, vm: Vm) -> subprocess.Popen[bytes]:
        def await_power_off() -> None:
            machine.wait()
            with self.lock:
                if vm.machine is machine:
                    vm.machine, vm.power = None, "stopped"

        command = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        command += [str(Path(__file__).resolve().parent.parent / "common/machine"), str(self.directory / vm.name)]
        machine = vm.machine = subprocess.Popen(command, env={"PATH": os.defpath}, stdin=subprocess.DEVNULL)
        vm.provisioning, vm.power = "succeeded", "running"
        threading.Thread(target=await_power_off, daemon=True).start()
        return machine

    def cut_power(self, vm: Vm) -> None:
        if vm.machine:
            vm.machine.kill()
            vm.machine.wait()
        vm.machine, vm.power = None, "stopped"

    def reset(self, vm: Vm) -> None:
        """cloud-init runs the custom data only at the first boot."""
        self.cut_power(vm)
        home = self.directory / vm.name
        (home / "scripts/part-001").unlink()
        for script in (home / "disk/cloud/scripts/per-boot").glob("*"):
            shutil.copy(script, home / "scripts")
        self.boot(vm)

    def delete(self, vm: Vm) -> None:
        def finish(seconds_left: float) -> None:
            if vm.machine and seconds_left > 0:
                self.later(DELETION_TIME, lambda: finish(seconds_left - DELETION_TIME))
            elif fails:
                self.cut_power(vm)
                vm.provisioning = "failed/InternalOperationError"
            else:
                self.remove(vm)

        if vm.provisioning != "deleting":
            vm.provisioning, fails = "deleting", self.faults.get("deletion_fails")
            if vm.machine:
                subprocess.run(["pkill", "-TERM", "--parent", str(vm.machine.pid)])
            self.later(DELETION_TIME, lambda: finish(SHUTDOWN_TIMEOUT))

    def remove(self, vm: Vm) -> None:
        self.cut_power(vm)
        if self.vms.get(vm.name) is vm:
            del self.vms[vm.name]
            self.detached += [f"{vm.name}: detached {part}" for part, is_deleted in vm.parts.items() if not is_deleted]

    def announce_eviction(self, vm: Vm) -> None:
        def evict() -> None:
            if vm.request["properties"].get("evictionPolicy") == "Delete":
                self.remove(vm)
            else:
                self.cut_power(vm)
                vm.power = "deallocated"

        if vm.request["properties"].get("priority") == "Spot" and vm.machine and not vm.is_evicted:
            vm.is_evicted = True
            self.log("events", {"evicted": vm.name})
            self.later(NOTICE_TIME, evict)


def main() -> None:
    cloud = Cloud(Path(sys.argv[1]), f"http://127.0.0.1:{sys.argv[2]}")

    class Handler(BaseHTTPRequestHandler):
        def serve(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"] or 0)).decode()
            try:
                with cloud.lock:
                    status, content = cloud.handle(self.command, self.path, self.headers, body)
            except Rejection as rejection:
                status, content = rejection.response
            except ConnectionAbortedError:
                return
            data = (content if isinstance(content, str) else json.dumps(content)).encode()
            self.send_response(status)
            self.send_header("Content-Type", "text/plain" if isinstance(content, str) else "application/json")
            self.send_header("Content-Length", str(len(data)))
            if status == 429:
                self.send_header("Retry-After", "1200")
            self.end_headers()
            self.wfile.write(data)

        do_GET = do_PUT = do_POST = do_DELETE = serve

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    ThreadingHTTPServer.request_queue_size = 128
    try:
        ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler).serve_forever()
    finally:
        for vm in list(cloud.vms.values()):
            cloud.cut_power(vm)


if __name__ == "__main__":
    main()
