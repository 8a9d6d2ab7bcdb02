"""The code that runs on a worker.

The client sends these modules with the calls. They need only the standard library and cloudpickle. The client also imports them, for the
formats that both sides share.

`_runner` is the program that a task runs. The other modules arrive as byte code in a package named `_hodei`, so that an installed `hodei`
cannot shadow them.
"""
