"""The client's state as strict calls expect it on workers. Manifests of maps contain its JSON, so it is a stored format."""

from typing import Any, NamedTuple

# This must equal `_runner.EXPECTED`.
PATH = ".hodei-call/expected"


class Expected(NamedTuple):
    # The checksums of the module variables, by module and name. `_state` compares them.
    checksums: dict[str, dict[str, int]]
    # The user's top-level modules. None marks checksums of release 0.5.0, which also covered the objects of installed packages.
    own: list[str] | None
    # The checksums of the names of the environment variables.
    variables: list[int]
    # The places that `.hodeiignore` excludes, and the places of the sent links whose targets exist on the client.
    excluded: list[str]
    links: list[str]
    # The files that calls must not read, by place, each with the error message.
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
