"""The record of the client's state that workers compare with their own.

The manifest of a map stores the record as JSON, so its format must stay compatible between releases.
"""

from typing import Any, NamedTuple

# This must equal `_runner.EXPECTED`.
PATH = ".hodei-call/expected"


class Expected(NamedTuple):
    # The checksums of the module variables, by module and name. `_state` compares them.
    checksums: dict[str, dict[str, int]]
    # The names of the user's top-level modules. Release 0.5.0 did not write this field, because its checksums also cover the objects of
    # installed packages. The field is None for such a record.
    own: list[str] | None
    # The checksums of the names of the environment variables.
    variables: list[int]
    # The places that `.hodeiignore` excludes. A place is a path relative to the job's working directory.
    excluded: list[str]
    # The places of the sent links whose targets exist on the client.
    links: list[str]
    # Maps the place of each file that calls must not read to the error message for such a read.
    outdated: dict[str, str]

    @staticmethod
    def from_json(fields: dict[str, Any]) -> "Expected":
        return Expected(
            checksums=fields.get("checksums", {}),
            own=fields.get("own"),
            variables=fields.get("variables", []),
            excluded=fields.get("excluded", []),
            links=fields.get("links", []),
            outdated=fields.get("outdated", {}),
        )
