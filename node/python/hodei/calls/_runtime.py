"""What all tasks of a map or an executor have in common: the runner, the environment and the initializer."""

import hashlib
import marshal
import math
import uuid

from ..api._connection import Json
from ..api._files import Bundle
from ..api._options import CallOptions
from ..send import _programs, _requirements
from ..send._environment import Description, Environment, Inputs
from ..send._initializer import Initializer, Version
from ..send._pickling import Held
from ..worker import _runner
from ..worker._venvs import Packages
from ._batch import Batch
from ._manifest import Items, Manifest

# Warm processes serve one client, so a script that starts again never meets the modules of its last run.
CLIENT_ID = uuid.uuid4().hex
# Seconds. The runner's own limit passes first, so that it can decline.
SETUP_MARGIN = 30


def _environment(options: CallOptions, earlier: Description | None, new_function: bool) -> Environment:
    if options.get("strict", earlier and earlier.is_strict):
        from ..strict._environment import StrictEnvironment

        return StrictEnvironment(options, earlier, new_function=new_function)
    return Environment(options, earlier, new_function=new_function)


def is_warm(options: CallOptions, has_initializer: bool = False) -> bool:
    warm = options.get("warm")
    if not isinstance(warm, bool | None):
        raise TypeError("warm: expected True or False")
    return has_initializer or options.get("initializer") is not None if warm is None else warm


class Runtime:
    """`earlier` is the manifest and the array that a retry follows. An `initializer` that has served before keeps its processes."""

    def __init__(
        self,
        options: CallOptions,
        earlier: tuple[Manifest, Batch] | None = None,
        *,
        new_function: bool = False,
        initializer: Initializer | None = None,
    ) -> None:
        self.environment = _environment(options, earlier[0].environment if earlier else None, new_function)
        self._initializer = initializer or Initializer.of(options)
        # What the function of a map is pickled for. As in a new process pool, an initializer runs anew.
        self.version, self.held = self.current()
        if earlier and earlier[0].has_initializer and "initializer" not in options:
            self.version = Version(uuid.uuid4().hex, earlier[1].read_input(_runner.INITIALIZER))
        if earlier and "warm" not in options:
            options = {**options, "warm": earlier[0].warm}
        self._is_warm = is_warm(options, bool(self.version))
        self._warm = options.get("warm")
        # Only tasks of the same scope share a warm process.
        self._warm_scope = CLIENT_ID
        self._setup_timeout = options.get("setup_timeout")
        # What the newest bundle was made of, the bundle, and the digest of its environment.
        self._shared: tuple[object, Bundle, str] | None = None

    def current(self) -> tuple[Version | None, Held | None]:
        """As `Initializer.current`."""
        return self._initializer.current() if self._initializer else (None, None)

    def use_new_processes(self) -> None:
        """Later tasks get no process that has served an earlier one."""
        self._warm_scope = uuid.uuid4().hex

    def manifest(self, items: Items, chunksize: int) -> Manifest:
        return Manifest(items, chunksize, _runner.python_version(), self.environment.description, self._warm, bool(self.version))

    def job_file(self, spec: Json) -> Json:
        spec = {field: value for field, value in spec.items() if field != "warm"}
        if packages := self.environment.packages:
            spec["setup_timeout"] = f"{round(packages.timeout + SETUP_MARGIN)}s"
        elif self.version and (self._setup_timeout or not spec.get("setup_timeout")):
            spec["setup_timeout"] = f"{math.ceil(_requirements.setup_seconds(self._setup_timeout) * 1000)}ms"
        if self._is_warm:
            spec["warm"] = CLIENT_ID
        return spec

    def bundle_with(self, packages: Packages) -> Bundle:
        return Bundle([*_programs.runner(), *self.environment.files(self.environment.inputs.code, packages)])

    def bundle_for(self, spec: Json, version: Version | None, inputs: Inputs) -> Bundle:
        """The same object until the environment or the version changes. Updates the key in `spec`: a process can leave neither."""
        packages = self.environment.packages
        if not self._shared or self._shared[0] != (version, inputs, packages):
            files = self.environment.files(inputs.code, packages)
            digest = hashlib.sha256(marshal.dumps(files, _programs.MARSHAL_VERSION)).hexdigest()
            files += [(_runner.INITIALIZER, version.content)] if version else []
            self._shared = (version, inputs, packages), Bundle([*_programs.runner(), *files, *inputs.checks]), digest
        if "warm" in spec:
            identity = [self._warm_scope, version.key if version else "", self._shared[2]]
            spec["warm"] = "python-" + hashlib.sha256("-".join(identity).encode()).hexdigest()
        return self._shared[1]
