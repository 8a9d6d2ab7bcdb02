#!/usr/bin/env bash
# Runs CPython's own tests of executors, from Debian's package, on `executor(interrupt=False)` of node/python, without and with
# `batch`. It prints each test that does not apply, with the reason.
#
# usage: cluster-tests/system/clients/futures.sh
. "$(dirname "$0")/../harness.sh"

readonly tools=$target/python-test python=/usr/bin/python3
need_venv "$tools" node/python/tests/requirements.txt
need_library python3
need_library "$("$python" -c 'import sys; print("libpython%d.%d-testsuite" % sys.version_info[:2])')"
need_programs

# The package's dependencies are pure Python, so any interpreter can use those of the tools.
packages=("$tools"/lib/*/site-packages)
for option in "" --batch; do
  HOME=$work TMPDIR=$work DOCKER_HOST=unix://$work/no-engine PYTHONPATH=node/python:${packages[0]} \
    "$python" -B node/python/tests/cpython_futures.py "$option" || exit
done
