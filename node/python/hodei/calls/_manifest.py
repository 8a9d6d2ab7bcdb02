"""The manifest that each array of a map carries, so that any process can read and retry the map. All releases share its format."""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from ..send._environment import Description
from ..worker._runner import CHUNKS

# The manifest lies among the chunks, of which a task unpacks only its own. So no task pays for it.
PATH = f"{CHUNKS}/manifest.json"


@dataclass(frozen=True)
class Items:
    """Which items of its map an array has."""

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
            # Release 0.4.0, whose manifests lack `warm`, put the runner and the items into one bundle.
            own_bundles=fields.get("own_bundles", 2 if "warm" in fields else 1),
        )
