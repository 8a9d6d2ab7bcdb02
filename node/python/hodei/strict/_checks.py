"""On the worker: refuses a call that has encountered a difference from the client. `may_differ` lists the permitted differences."""

import marshal
import os
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType
from typing import Any, NamedTuple, NoReturn

from ..worker._imports import Imports
from ..worker._table import MESSAGES, State
from . import _expected
from ._access import Guard
from ._expected import Expected
from ._state import Comparison

MAX_DOUBTS = 20
OPTIONAL = ". If calls work without it, name it in may_differ="
OTHER_VALUES = "workers import modules anew, and have other values than you for %s: pass those that matter as arguments"


class Difference(NamedTuple):
    # The message template, which all differences of one kind share.
    message: str
    # The name that the user must add to `may_differ` to permit the difference.
    name: str
    # The text that stands for the difference in the message.
    shown: str


class StrictImports(Imports):
    """Extends the import checks with checks of module variables, file accesses and environment variables."""

    def __init__(self, directory: str) -> None:
        self._comparison = Comparison()
        # The variables whose values differ from the client's. They stay listed for the life of the process.
        self._other_values: list[str] = []
        self._content = b""
        self._refusal: str | None = None
        super().__init__(directory)
        self._guard = Guard(directory, self._refuse_read)

    def begin_task(self) -> None:
        """Loads the client's expectations for this task. If a module's checksums have changed, the module is compared again."""
        with open(os.path.join(self._directory, _expected.PATH), "rb") as file:
            content = file.read()

        if content != self._content:
            self._content = content
            expected = Expected.from_json(marshal.loads(content))
            comparison = self._comparison
            comparison.unchecked.update(name for name, it in expected.checksums.items() if it != comparison.checksums.get(name))
            comparison.checksums = expected.checksums
            comparison.own = expected.own
            self._guard.expect(expected)

        self._guard.begin_task()

    def _refuse_read(self, path: str, text: str) -> None:
        if not self.is_generated(path):
            self._refuse_item(text)

    def _refuse_item(self, text: str) -> NoReturn:
        self._refusal = text
        raise RuntimeError(text)

    def refusal(self, is_call: bool) -> str | None:
        refusal, self._refusal = self._refusal, None
        if refusal or not is_call or not (found := self._unexpected()):
            return refusal

        messages = dict.fromkeys(it.message for it in found)
        lines = [message % ", ".join(it.shown for it in found if it.message == message) for message in messages]
        return "\n".join([*lines, f"strict=True refuses this. If it is harmless, add {[it.name for it in found]} to may_differ="])

    def _unexpected(self) -> list[Difference]:
        self._compare_packages()
        self._other_values += [name for name in self._comparison.differences() if name not in self._other_values]
        found = [Difference(MESSAGES[kind], name, shown) for (kind, name), shown in self._differences.items()]
        found += [Difference(OTHER_VALUES, name, name) for name in self._other_values]
        doubts = [Difference(doubt.value, name, name) for doubt, name in self._guard.doubts() if not self._is_declared(name)]
        return [it for it in found if not self._is_declared(it.name)] + doubts[:MAX_DOUBTS]

    def differences(self) -> bytes:
        return b""

    def failure(self, cannot_load: bool) -> tuple[str, bool] | None:
        if self.missing and not self._import_failure and not cannot_load:
            return self.explain_missing() + OPTIONAL, True
        return super().failure(cannot_load)

    def _may_be_absent(self, module: str) -> bool:
        return self._is_declared(module)

    def _find(self, name: str, path: Sequence[str] | None, target: ModuleType | None) -> ModuleSpec | None:
        is_compared = self._modules[name].state == State.IMPORTED or name in self._comparison.checksums
        spec = super()._find(name, path, target)
        if spec and is_compared and isinstance(spec.loader, SourceFileLoader):
            self._compare_after_load(spec.loader, name)
        return spec

    def _compare_after_load(self, loader: Any, name: str) -> None:
        def exec_module(module: ModuleType) -> None:
            del loader.exec_module
            loader.exec_module(module)
            self._comparison.note_import(name)

        loader.exec_module = exec_module
