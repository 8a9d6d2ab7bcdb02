#!/usr/bin/env bash
# Runs the tests, and ends with one line per step.
#
#   scripts/test.sh              tier 1: unit tests, models, Raft, the agent, three real nodes. No root; installs nothing
#   scripts/test.sh --gate       what .ci/run adds to tier 1: lints, tests that need root, and a part of tier 2. As root; installs programs
#   scripts/test.sh --all        tiers 1 and 2: also all seeds, clusters, faults, Python, dashboard and packages
#   scripts/test.sh --release    also tier 3: the shipped programs with Kubernetes, Slurm, Vault and S3; soaks. Needs micromamba
#   scripts/test.sh STEP…        only these steps, for example: clippy vault
#
# --all and --release resume: they skip the steps that have passed with the same files. Delete target/steps to start over.
# HODEI_SEED chooses the faults of tiers 2 and 3.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh
. scripts/test/steps.sh
. scripts/test/runner.sh

# Lines run in order, and the steps of a line side by side. `STEP&` begins early, and gets only idle cores until its own line.
readonly tier_1=(
  "build"
  "unit agent integration"
  "quickstart"
)
readonly gate=(
  "packages build-clusters format features"
  "clippy& privileged scripts"
  "gate-clusters"
  "gate-python gate-page"
  "clippy"
)
readonly tier_2=(
  "build-tools"
  "seeds doctests tools"
  "clusters"
  "faults"
  "simulated-sample"
  "static-agent units monitoring webhook runbook join manual release python page"
)
readonly tier_3=(workflow docs conformance build-shipped images "${shipped_suites[@]}" timing fuzz "${counting_steps[@]}" bars)

announce() {
  local missing
  [[ $(id -u) == 0 ]] || die "$1 needs root, to mount disks and to create networks and containers"
  missing=$(lacks "${packages[@]}" | paste -sd ' ')
  say "will install with apt-get: ${missing:-nothing}"
  say "will install into this checkout: test tools from PyPI and npm"
  if [[ $1 == --release ]]; then
    command -v micromamba > /dev/null || die "--release needs micromamba, to install Kubernetes, Vault and MinIO"
    say "will install with apt-get for tier 3: nginx, Compose, Slurm, MariaDB, etcd, containerd, boto3, QEMU, debootstrap, nspawn, and what they need"
    say "will install from conda-forge: Kubernetes, CoreDNS, Vault, MinIO, PyTorch, actionlint; with cargo: cargo-fuzz"
  fi
}

case $* in
  '') order=("${tier_1[@]}") ;;
  --gate) order=("${gate[@]}") ;;
  --all) order=(--resume "${tier_1[@]}" "${gate[@]}" "${tier_2[@]}") ;;
  --release) order=(--resume "${tier_1[@]}" "${gate[@]}" "${tier_2[@]}" "${tier_3[@]}") ;;
  -h | --help) exec sed -n '2,11s/^# \?//p' scripts/test.sh ;;
  *)
    steps="${tier_1[*]} ${gate[*]/clippy& /} ${tier_2[*]} ${tier_3[*]}"
    for step; do [[ " $steps " == *" $step "* ]] || die "unknown step $step; see --help. The steps are: $steps"; done
    order=("$@")
    ;;
esac
[[ $* != --* ]] || announce "$1"
command -v cc > /dev/null || die "cc is missing: install a C compiler"
need_rust
run_lines "${order[@]}"
