"""The checks of `strict=True`. Only that option loads this package, on the client and on workers. No further checks are planned.

client                                     record            worker
`_environment`, `_files`, `_variables`     `_expected`       `_checks`, `_access`, `_state`
"""
