"""How tests see and pace the calls on workers. This module is pickled by value."""

import sys
import time

import cloudpickle

cloudpickle.register_pickle_by_value(sys.modules[__name__])


class Gate:
    """A directory that the test and the workers share."""

    def __init__(self, directory):
        self.directory = directory

    def note(self, item):
        """Records a call, and returns how many there have been for this item."""
        with open(self.directory / "calls", "a") as file:
            file.write(f"{item}\n")
        return self.calls().count(str(item))

    def hold(self, item):
        """Records a call, and returns the item when the gate is open for it."""
        self.note(item)
        while not any((self.directory / f"open-{name}").exists() for name in (item, "all")):
            time.sleep(0.02)
        return item

    def calls(self):
        path = self.directory / "calls"
        return sorted(path.read_text().splitlines()) if path.exists() else []

    def open(self, item="all"):
        (self.directory / f"open-{item}").touch()
