"""What an array of a map says about itself, so that any process can read and retry it. All releases read and write this file."""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from ..send._environment import Description
from ..worker._runner import CHUNKS

# No task unpacks it.
PATH = f"{CHUNKS}/manifest.json"


@dataclass(frozen=True)
class Items:
    """Which items of its map an array has."""

    # Of the whole map.
    count: int
    # Whether each is a tuple of arguments.
    spread: bool
    # None: all of them.
    indexes: Sequence[int] | None = None
    # The id of the array that this one retries.
    previous: str | None = None


@dataclass(frozen=True)
class Manifest:
    items: Items
    chunksize: int
    python: str
    environment: Description
    # As the option was given.
    warm: bool | None
    has_initializer: bool
    # How many bundles follow those of `send`.
    own_bundles: int = 2

    def encode(self) -> bytes:
        fields = {"chunksize": self.chunksize, "python": self.python, "warm": self.warm, "initializer": self.has_initializer}
        fields["own_bundles"] = self.own_bundles
        return json.dumps(vars(self.items) | fields | self.environment.to_json()).encode()

    @staticmethod
    def decode(content: bytes) -> "Manifest":
        fields = json.loads(content)
        return Manifest(
            items=Items(fields["count"], fields["spread"], fields["indexes"], fields["previous"]),
            chunksize=fields["chunksize"],
            python=fields["python"],
            environment=Description.from_json(fields),
            warm=fields.get("warm"),
            has_initializer=fields.get("initializer", False),
            # Release 0.4.0 has put the runner and the items into one.
            own_bundles=fields.get("own_bundles", 2 if "warm" in fields else 1),
        )
