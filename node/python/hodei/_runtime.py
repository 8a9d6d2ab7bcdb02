"""What all tasks of a map or an executor have in common: the runner, the environment and the initializer."""

import functools
import importlib.util
import marshal
import uuid
from importlib import resources

import cloudpickle

from . import _environment, _pickling, _runner
from ._batch import Batch
from ._connection import Json
from ._environment import Environment
from ._files import Bundle
from ._options import CallOptions

# Warm processes serve one client, so a script that starts again never meets the modules of its last run.
CLIENT_KEY = f"python-{uuid.uuid4().hex}"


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
        self._files: list[tuple[str, bytes]] | None = None
        self._bundles: list[Bundle] = []

    @property
    def manifest(self) -> Json:
        """What a retry needs to know."""
        return {**self.environment.manifest, "warm": self._warm, "initializer": bool(self._initializer)}

    def job_file(self, spec: Json) -> Json:
        spec = {field: value for field, value in spec.items() if field != "warm"}
        if self._is_warm:
            # As in a new process pool, an initializer runs anew.
            spec["warm"] = f"python-{uuid.uuid4().hex}" if self._initializer else CLIENT_KEY
        return spec

    def bundles(self, *, split: bool = False) -> list[Bundle]:
        """One bundle, or two with `split`. They are the same objects until the client's code changes."""
        if (files := self.environment.files()) is not self._files:
            own = [*files, (_runner.INITIALIZER, self._initializer)] if self._initializer else files
            self._files, self._bundles = files, [Bundle(_programs()), Bundle(own)] if split else [Bundle([*_programs(), *own])]
        return self._bundles
