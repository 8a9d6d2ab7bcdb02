"""Runs function calls as job arrays: `map` with its results, the executor, and the joblib back end."""
