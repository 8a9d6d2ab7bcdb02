"""The manifest, which describes one array of a map.

It is stored among the array's input files, so that any process can read the results and retry the map. Its format must stay compatible
between releases.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from ..send._environment import Description
from ..worker._runner import CHUNKS

# The manifest is stored in the directory of the chunks. A task unpacks only its own file from there, so the manifest costs it no time.
PATH = f"{CHUNKS}/manifest.json"


@dataclass(frozen=True)
class Items:
    """Describes which of the map's items an array contains."""

    # The number of items in the whole map.
    count: int
    # Whether each item is a tuple of arguments.
    spread: bool
    # The indexes of the array's items within the map. None means all items.
    indexes: Sequence[int] | None = None
    # The id of the array that this one retries.
    previous: str | None = None


@dataclass(frozen=True)
class Manifest:
    items: Items
    chunksize: int
    python: str
    environment: Description
    # The option `warm` as the user passed it, before defaults apply.
    warm: bool | None
    has_initializer: bool
    # The number of bundles that this package has added after the bundles of `send`.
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
            # A manifest without `warm` comes from release 0.4.0. That release put the runner and the items into a single bundle.
            own_bundles=fields.get("own_bundles", 2 if "warm" in fields else 1),
        )
