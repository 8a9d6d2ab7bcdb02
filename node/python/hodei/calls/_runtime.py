"""What all tasks of a map or an executor have in common: the runner, the environment and the initializer."""

import hashlib
import marshal
import math
import uuid

from ..api._bundles import Bundle
from ..api._connection import Json
from ..api._options import CallOptions
from ..send import _programs, _requirements
from ..send._environment import Description, Environment, Inputs
from ..send._initializer import Initializer, Version
from ..send._pickling import Held
from ..worker import _runner
from ..worker._venvs import Packages
from ._batch import Batch
from ._manifest import Items, Manifest

# This id is part of every warm key. A restarted script thus never gets a process that has the modules of the script's previous run.
CLIENT_ID = uuid.uuid4().hex
# The job's setup timeout is this many seconds longer than the runner's. The runner thus times out first, and can still decline the task.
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
    """The setup that all tasks of a map or an executor share.

    For a retry, `earlier` has the manifest and the array of the previous round. If `initializer` comes from an earlier runtime, the tasks
    reuse that runtime's warm processes.

    The *warm key* is a string in the job file. The agent lets two tasks share a process only if their warm keys are equal.
    """

    def __init__(
        self,
        options: CallOptions,
        earlier: tuple[Manifest, Batch] | None = None,
        *,
        new_function: bool = False,
        initializer: Initializer | None = None,
    ) -> None:
        earlier_manifest, earlier_batch = earlier or (None, None)
        self.environment = _environment(options, earlier_manifest.environment if earlier_manifest else None, new_function)

        self._initializer = initializer or Initializer.of(options)

        # `version` is a snapshot of the initializer, and `held` has the objects that workers get from it. The pickle of a map's function
        # refers to those objects instead of copying them. Without an initializer, `version` and `held` are None.
        self.version, self.held = self.current()

        if earlier_manifest and earlier_batch and earlier_manifest.has_initializer and "initializer" not in options:
            # A retry reuses the earlier round's initializer. The random key makes the initializer run again, in new processes.
            self.version = Version(key=uuid.uuid4().hex, content=earlier_batch.read_input(_runner.INITIALIZER))

        # A retry also keeps the earlier round's `warm` option, unless the option is given again.
        if earlier_manifest and "warm" not in options:
            options = {**options, "warm": earlier_manifest.warm}
        self._is_warm = is_warm(options, has_initializer=bool(self.version))
        self._warm_option = options.get("warm")
        # Only tasks of the same scope share a warm process.
        self._warm_scope = CLIENT_ID

        self._setup_timeout = options.get("setup_timeout")

        # `bundle_for` caches a triple here: the values that the bundle was built from, the bundle, and the digest of the environment.
        self._cached_bundle: tuple[object, Bundle, str] | None = None

    def current(self) -> tuple[Version | None, Held | None]:
        """Returns the result of `Initializer.current`, or `(None, None)` without an initializer."""
        return self._initializer.current() if self._initializer else (None, None)

    def use_new_processes(self) -> None:
        """Makes later tasks start new warm processes instead of reusing the existing ones."""
        self._warm_scope = uuid.uuid4().hex

    def manifest(self, items: Items, chunksize: int) -> Manifest:
        return Manifest(items, chunksize, _runner.python_version(), self.environment.description, self._warm_option, bool(self.version))

    def job_file(self, spec: Json) -> Json:
        """Returns `spec` with the setup timeout and the warm key that this runtime needs."""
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
        """Returns the bundle with the runner, the environment and the initializer. The bundle is cached until one of them changes.

        Also sets the warm key in `spec`, because a warm process cannot switch to another environment or initializer.
        """
        packages = self.environment.packages
        if not self._cached_bundle or self._cached_bundle[0] != (version, inputs, packages):
            files = self.environment.files(inputs.code, packages)
            digest = hashlib.sha256(marshal.dumps(files, _programs.MARSHAL_VERSION)).hexdigest()
            if version:
                files.append((_runner.INITIALIZER, version.content))
            bundle = Bundle([*_programs.runner(), *files, *inputs.checks])
            self._cached_bundle = (version, inputs, packages), bundle, digest

        if "warm" in spec:
            identity = [self._warm_scope, version.key if version else "", self._cached_bundle[2]]
            spec["warm"] = "python-" + hashlib.sha256("-".join(identity).encode()).hexdigest()
        return self._cached_bundle[1]
