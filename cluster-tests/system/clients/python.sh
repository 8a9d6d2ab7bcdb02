#!/usr/bin/env bash
# Lints all Python of the repository, checks the types of the package in node/python, and runs its tests against real nodes.
#
# usage: cluster-tests/system/clients/python.sh [ARGUMENT…]      for pytest, for example: -k model --seeds 100
#        cluster-tests/system/clients/python.sh install          only installs the tools, which needs the internet
#        cluster-tests/system/clients/python.sh lint             only lints and checks types, which needs no build
#        cluster-tests/system/clients/python.sh newest [ARGUMENT…]   the tests with conda-forge's newest Python, which needs micromamba
. "$(dirname "$0")/../harness.sh"

lint() {
  "$tools/bin/ruff" check
  "$tools/bin/ruff" format --check
  "$tools/bin/ruff" check deploy/secret-sources/vault cluster-tests/system/operations/vault
  scripts/sync-providers.py --check
  "$tools/bin/mypy" --strict --scripts-are-modules deploy/secret-sources/vault cluster-tests/system/operations/vault/stalling.py scripts/release/notices.py \
    scripts/sync-providers.py deploy/providers/{common.py,conformance} cluster-tests/system/providers/common/faulty
  "$tools/bin/mypy" --strict --scripts-are-modules --ignore-missing-imports deploy/providers/{ec2,slurm} cluster-tests/system/providers/ec2/cloud.py
  "$tools/bin/mypy" --strict --scripts-are-modules --ignore-missing-imports deploy/providers/lambda cluster-tests/system/providers/lambda/*.py
  "$tools/bin/mypy" --strict --scripts-are-modules --ignore-missing-imports deploy/providers/azure-vm cluster-tests/system/providers/azure-vm/cloud.py
  "$tools/bin/mypy" --strict --scripts-are-modules --ignore-missing-imports deploy/providers/cloud-run cluster-tests/system/providers/cloud-run/cloud.py
  "$tools/bin/mypy" --strict --ignore-missing-imports --allow-subclassing-any cluster-tests/system/slurm/slurm-tools/*.py
  "$tools/bin/mypy" --strict --ignore-missing-imports --allow-subclassing-any cluster-tests/system/jobs/long-jobs/*.py
  "$tools/bin/mypy" --strict --ignore-missing-imports --allow-subclassing-any cluster-tests/system/jobs/resume/*.py
  "$tools/bin/mypy" --strict cluster-tests/system/jobs/interactive/server.py
  "$tools/bin/mypy" --strict scripts/failover-picture.py
  "$tools/bin/mypy" --strict cluster-tests/system/docs/manual/*.py
  "$tools/bin/mypy" --strict --scripts-are-modules deploy/forge/{setup,*.py} cluster-tests/system/jobs/forge/*.py
  env --chdir node/python "$tools/bin/mypy" --strict
}

python=system tools=$target/python-test
if [[ ${1:-} == newest ]]; then
  shift
  python=newest tools=$target/python-test-newest
  need_conda "$target/python-newest/bin/python3" "$target/python-newest" 'python>=3.15'
  PATH=$target/python-newest/bin:$PATH
fi
need_venv "$tools" node/python/tests/requirements.txt
[[ $* != install ]] || exit 0
[[ $* == lint ]] || need_programs

export PYTHONHASHSEED=0

# The tests often wait for other processes, so the slowest files run beside the others, and both beside the lints.
if (($# == 0)); then
  slow=(tests/test_{failover,lifetime,map,requirements,worker}.py)
  pytest=(env --chdir node/python --default-signal=INT "$tools/bin/pytest")
  start slow "${pytest[@]}" "${slow[@]}"
  start others "${pytest[@]}" "${slow[@]/#/--ignore=}"
  # Only an interrupted pytest stops its clusters.
  defer stop slow INT
  defer stop others INT
fi

[[ $python == newest ]] || lint
[[ $* != lint ]] || exit 0

cd node/python
PYTHONPATH=$repository/deploy/forge "$tools/bin/pytest" --quiet "$repository/cluster-tests/system/jobs/forge"
if (($#)); then
  "$tools/bin/pytest" "$@"
else
  status=0 show_logs=no
  for part in slow others; do
    finish "$part" || status=$?
    cat "$work/$part.log"
  done
  exit "$status"
fi
