"""Builds the job file for an array of calls, and submits it."""

import sys
from collections.abc import Sequence
from typing import Any

from .._errors import InvalidRequest
from ..api import _options, _submission
from ..api._bundles import Bundle
from ..api._connection import Connection, Json
from ..api._options import CallOptions
from ..worker import _runner, _venvs

# Each task has a file in the array's bundle, and a bundle holds at most 200,000 files.
MAX_TASKS = 190_000
# This package sets these fields of a job file and of its `array` itself, so the option `spec` must not contain them.
RESERVED_FIELDS = {"command", "run", "bundles", "outputs", "idempotency_key", "warm", "ids", "count", "entries"}
# These fields are dropped if the cluster does not know them. Release 0.4.0 does not.
OPTIONAL_FIELDS = ("warm", "setup_timeout")
NO_PYTHON = "the worker has no {} in its PATH: install it, or pass python= or image="
NO_PYTHON_EXIT_CODE = 127
FIND_PYTHON = """\
for python in python{0}.{1} python3 python; do
  if command -v $python > /dev/null; then exec $python -u "$@"; fi
done
echo "no Python in $PATH" >&2
[ -z "$HODEI_DECLINE" ] || echo "{3}" > "$HODEI_DECLINE"
exit {2}"""


def call_spec(options: CallOptions, base: Json | None = None) -> Json:
    """Returns the job file for an array of calls, without the number of tasks and the bundles."""
    given = options.get("spec") or {}
    if taken := (given.keys() & RESERVED_FIELDS) | (given.get("array", {}).keys() & RESERVED_FIELDS):
        raise ValueError(f"spec: calls of functions set {min(taken)!r} themselves")

    spec = _options.job_file(options, base)
    arguments = [_runner.RUNNER, _runner.python_version()]
    if python := options.get("python"):
        spec["command"] = {"shell": {"cmd": python, "args": ["-u", *arguments]}}
    elif not base:
        script = FIND_PYTHON.format(*sys.version_info[:2], NO_PYTHON_EXIT_CODE, NO_PYTHON.format(_runner.python_version()))
        spec["command"] = {"shell": {"cmd": "/bin/sh", "args": ["-c", script, "sh", *arguments]}}
    return {**spec, "outputs": [{"path": _runner.RESULT, "optional": True}]}


def submit(connection: Connection, spec: Json, tasks: int, bundles: Sequence[Bundle], **options: Any) -> Json:
    """Submits an array. If the cluster does not know one of the `OPTIONAL_FIELDS`, deletes it from `spec` and submits again."""
    while True:
        body = {"spec": {**spec, "array": {**spec.get("array", {}), "ids": f"0-{tasks - 1}"}}}
        try:
            return _submission.submit(connection, "/jobs", body, bundles, **options)
        except InvalidRequest as error:
            field = (error.field or "").removeprefix("spec.")
            if field not in OPTIONAL_FIELDS or field not in spec or "expected one of" not in str(error):
                raise
            del spec[field]


def is_pins(input: object) -> bool:
    """Returns whether a job's input is the file of pinned versions from a resolver job (see `_pins`)."""
    return isinstance(input, dict) and input.get("to") == _venvs.PINS_INPUT
