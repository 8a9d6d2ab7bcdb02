"""The code that runs on a worker. These modules are sent with the calls, and need only the standard library and cloudpickle.

`_runner` is the task's program. The other modules arrive as byte code in the package `_hodei`, so that an installed `hodei` cannot shadow
them. The client imports them too, for the formats that both sides share.
"""
