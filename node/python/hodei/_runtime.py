"""What all tasks of a map or an executor have in common: the runner, the environment and the initializer."""

import functools
import hashlib
import importlib.util
import marshal
import math
import uuid
from importlib import resources

import cloudpickle

from . import _environment, _requirements, _runner
from ._batch import Batch
from ._connection import Json
from ._environment import Environment
from ._files import Bundle
from ._initializer import Initializer, Version
from ._options import CallOptions
from ._pickling import Held

# Warm processes serve one client, so a script that starts again never meets the modules of its last run.
CLIENT_ID = uuid.uuid4().hex
# Seconds. The runner's own limit passes first, so that it can decline.
SETUP_MARGIN = 30


@functools.cache
def _programs() -> list[tuple[str, bytes]]:
    """The runner, and its modules as byte code, which the same version of Python loads faster."""
    files = [(_runner.RUNNER, resources.files(__package__).joinpath("_runner.py").read_bytes())]
    for module, name in ((cloudpickle, "__init__"), (cloudpickle.cloudpickle, "cloudpickle")):
        code = marshal.dumps(module.__loader__.get_code(module.__name__))
        files.append((f"{_runner.HOME}/cloudpickle/{name}.pyc", importlib.util.MAGIC_NUMBER + bytes(12) + code))
    return [*files, _environment.program("loading"), _environment.program("warm")]


def is_warm(options: CallOptions, has_initializer: bool = False) -> bool:
    warm = options.get("warm")
    if not isinstance(warm, bool | None):
        raise TypeError("warm: expected True or False")
    return has_initializer or options.get("initializer") is not None if warm is None else warm


class Runtime:
    """`earlier` is the manifest and the array that a retry follows."""

    def __init__(self, options: CallOptions, earlier: tuple[Json, Batch] | None = None, *, new_function: bool = False) -> None:
        self.environment = Environment(options, earlier[0] if earlier else None, new_function=new_function)
        self._initializer = Initializer.of(options)
        # What the function of a map is pickled for. As in a new process pool, an initializer runs anew.
        self.version, self.held = self.current()
        if earlier and earlier[0].get("initializer") and "initializer" not in options:
            self.version = Version(uuid.uuid4().hex, earlier[1].read_input(_runner.INITIALIZER))
        if earlier and "warm" not in options:
            options = {**options, "warm": earlier[0].get("warm")}
        self._is_warm = is_warm(options, bool(self.version))
        self._warm = options.get("warm")
        self._setup_timeout = options.get("setup_timeout")
        # What the newest bundle was made of, the bundle, and the digest of its environment.
        self._shared: tuple[object, Bundle, str] | None = None

    def current(self) -> tuple[Version | None, Held | None]:
        """As `Initializer.current`."""
        return self._initializer.current() if self._initializer else (None, None)

    @property
    def manifest(self) -> Json:
        """What a retry needs to know."""
        return {**self.environment.manifest, "warm": self._warm, "initializer": bool(self.version)}

    def job_file(self, spec: Json) -> Json:
        spec = {field: value for field, value in spec.items() if field != "warm"}
        if packages := self.environment.packages:
            spec["setup_timeout"] = f"{round(packages['timeout'] + SETUP_MARGIN)}s"
        elif self.version and (self._setup_timeout or not spec.get("setup_timeout")):
            spec["setup_timeout"] = f"{math.ceil(_requirements.setup_seconds(self._setup_timeout) * 1000)}ms"
        if self._is_warm:
            spec["warm"] = CLIENT_ID
        return spec

    def bundle_with(self, packages: Json) -> Bundle:
        return Bundle([*_programs(), *_environment.files(self.environment.code, packages)])

    def bundle_for(self, spec: Json, version: Version | None, code: Json) -> Bundle:
        """The same object until the environment or the version changes. Updates the key in `spec`: a process can leave neither."""
        if not self._shared or self._shared[0] != (version, code, self.environment.packages):
            files = _environment.files(code, packages := self.environment.packages)
            initializer = [(_runner.INITIALIZER, version.content)] if version else []
            digest = hashlib.sha256(marshal.dumps(files, _environment.MARSHAL_VERSION)).hexdigest()
            self._shared = (version, code, packages), Bundle([*_programs(), *files, *_environment.unsent(code), *initializer]), digest
        if "warm" in spec:
            spec["warm"] = f"python-{version.key if version else CLIENT_ID}-{self._shared[2]}"
        return self._shared[1]
