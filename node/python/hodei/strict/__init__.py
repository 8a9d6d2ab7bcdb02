"""The checks of `strict=True`, which refuse a call that might behave differently on a worker than on the client.

On the client, `_environment`, `_files` and `_variables` record the client's state. `_expected` defines the record that is sent. On the
worker, `_checks`, `_access` and `_state` compare against it.

This package is loaded only with `strict=True`. No further checks are planned.
"""
