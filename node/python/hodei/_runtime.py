"""What all tasks of a map or an executor have in common: the runner, the environment and the initializer."""

import functools
import hashlib
import importlib.util
import marshal
import math
import uuid
from importlib import resources

import cloudpickle

from . import _environment, _pickling, _requirements, _runner
from ._batch import Batch
from ._connection import Json
from ._environment import Environment
from ._files import Bundle
from ._options import CallOptions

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
    return [*files, _environment._program("loading"), _environment._program("warm")]


def is_warm(options: CallOptions, has_initializer: bool = False) -> bool:
    warm = options.get("warm")
    if not isinstance(warm, bool | None):
        raise TypeError("warm: expected True or False")
    return has_initializer or options.get("initializer") is not None if warm is None else warm


def _pickled_initializer(options: CallOptions) -> bytes:
    initializer, arguments = options.get("initializer"), options.get("initargs")
    arguments = () if arguments is None else tuple(arguments)
    if initializer is None and not arguments:
        return b""
    if not callable(initializer):
        raise TypeError(f"initializer: expected a callable, not {type(initializer).__name__}")
    return _pickling.dump((initializer, arguments), "the initializer or its arguments").content()


class Runtime:
    """`earlier` is the manifest and the array that a retry follows."""

    def __init__(self, options: CallOptions, earlier: tuple[Json, Batch] | None = None, *, new_function: bool = False) -> None:
        self.environment = Environment(options, earlier, new_function=new_function)
        self._initializer = _pickled_initializer(options)
        if earlier and earlier[0].get("initializer") and "initializer" not in options:
            self._initializer = earlier[1].read_input(_runner.INITIALIZER)
        if earlier and "warm" not in options:
            options = {**options, "warm": earlier[0].get("warm")}
        self._is_warm = is_warm(options, bool(self._initializer))
        self._warm = options.get("warm")
        self._setup_timeout = options.get("setup_timeout")
        # As in a new process pool, an initializer runs anew.
        self._scope = uuid.uuid4().hex if self._initializer else CLIENT_ID
        self._files: list[tuple[str, bytes]] | None = None
        self._shared: tuple[Bundle, str] | None = None

    @property
    def manifest(self) -> Json:
        """What a retry needs to know."""
        return {**self.environment.manifest, "warm": self._warm, "initializer": bool(self._initializer)}

    def job_file(self, spec: Json) -> Json:
        spec = {field: value for field, value in spec.items() if field != "warm"}
        if packages := self.environment.packages:
            spec["setup_timeout"] = f"{round(packages['timeout'] + SETUP_MARGIN)}s"
        elif self._initializer and (self._setup_timeout or not spec.get("setup_timeout")):
            spec["setup_timeout"] = f"{math.ceil(_requirements._seconds(self._setup_timeout) * 1000)}ms"
        if self._is_warm:
            spec["warm"] = self._scope
        return spec

    def bundle_with(self, packages: Json) -> Bundle:
        return Bundle([*_programs(), *self.environment.files_with(packages)])

    def bundle_for(self, spec: Json) -> Bundle:
        """The same object until the environment changes. Updates the key in `spec`, because a process cannot leave its environment."""
        if (files := self.environment.files()) is not self._files or not self._shared:
            initializer = [(_runner.INITIALIZER, self._initializer)] if self._initializer else []
            digest = hashlib.sha256(marshal.dumps(files, _environment.MARSHAL_VERSION)).hexdigest()
            self._files, self._shared = files, (Bundle([*_programs(), *files, *initializer]), digest)
        if "warm" in spec:
            spec["warm"] = f"python-{self._scope}-{self._shared[1]}"
        return self._shared[0]
