"""Collects what calls need on workers: pickles, files, a table of the client's modules, and requirements. Start at `_environment`."""
