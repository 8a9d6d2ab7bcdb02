"""On the worker: stands for a module's dict or list that the client has changed in memory, and refuses to give the old content.

The client's values do not travel: they may be secret. This module travels with the runner, and needs only the standard library.
"""

import copy

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

READS = ("__iter__", "__reversed__", "__len__", "__eq__", "__ne__", "__repr__", "copy")
LIST_READS = (*READS, "__getitem__", "__contains__", "__add__", "__mul__", "index", "count", "pop")
DICT_READS = (*READS, "__or__", "__ror__", "keys", "values", "items")
KEY_READS = ("__getitem__", "__contains__", "get", "pop", "setdefault")
ADVICE = "the client has changed {} in memory, and workers import modules anew: pass it as an argument, or set it in an initializer"


def guarded(original: "Any", name: str, keys: "list[str]", refuse: "Callable[[str], object]") -> object:
    """`keys` has the `repr` of each key of a dict that differs. What the worker has changed itself may be read."""
    kind, imported, stale = type(original), copy.deepcopy(original), set(keys)

    def reading(method: str, takes_key: bool) -> object:
        def read(self: "Any", *args: object, **kwargs: object) -> object:
            if kind is list and list.__eq__(self, imported):
                refuse(ADVICE.format(name))
            for key in sorted(stale.intersection(map(repr, args[:1])) if takes_key else stale):
                refuse(ADVICE.format(f"{name}[{key}]"))
            return getattr(kind, method)(self, *args, **kwargs)

        return read

    def update(self: "Any", *args: "Any", **kwargs: object) -> None:
        dict.update(self, given := dict(*args, **kwargs))
        stale.difference_update(map(repr, given))

    methods = {method: reading(method, method in KEY_READS) for method in DICT_READS + KEY_READS}
    methods |= {"update": update, "__setitem__": lambda self, key, value: update(self, {key: value})}
    if kind is list:
        methods = {method: reading(method, False) for method in LIST_READS}
    methods["__reduce_ex__"] = lambda self, _: (kind, (self.copy(),))
    return type(kind.__name__, (kind,), methods)(original) if kind in (dict, list) else original
