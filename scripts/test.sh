#!/usr/bin/env bash
# Runs the tests, and ends with one line per step.
#
#   scripts/test.sh              tier 1: unit tests, models, Raft, the agent, three real nodes. No root; installs nothing
#   scripts/test.sh --gate       what .ci/run adds to tier 1: lints, tests that need root, and a part of tier 2. As root; installs programs
#   scripts/test.sh --all        tiers 1 and 2: also all seeds, clusters, faults, Python, dashboard and packages
#   scripts/test.sh --release    also tier 3: the shipped programs with Kubernetes, Slurm, Vault and S3; soaks. Needs micromamba
#   scripts/test.sh --release PART
#                                one part of --release, in at most two hours on two cores
#   scripts/test.sh --parts      lists the parts and their steps
#   scripts/test.sh STEP…        only these steps, for example: clippy vault
#
# --all and --release resume: they skip the steps that have passed with the same files. Delete target/steps to start over.
# HODEI_SEED chooses the faults of tiers 2 and 3.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh
. scripts/test/tiers.sh
. scripts/test/steps.sh
. scripts/test/runner.sh

announce() {
  local missing
  [[ $(id -u) == 0 ]] || die "$1 needs root, to mount disks and to create networks and containers"
  missing=$(lacks "${packages[@]}" | paste -sd ' ')
  say "will install with apt-get: ${missing:-nothing}"
  say "will install into this checkout: test tools from PyPI and npm"
  if [[ $1 == --release ]]; then
    command -v micromamba > /dev/null || die "--release needs micromamba, to install Kubernetes, Vault and MinIO"
    say "will install with apt-get for tier 3: nginx, Compose, Slurm, MariaDB, etcd, containerd, boto3, QEMU, debootstrap, nspawn, and what they need"
    say "will install from conda-forge: Kubernetes, CoreDNS, Vault, MinIO, PyTorch, actionlint, cargo-deny; with cargo: cargo-fuzz"
  fi
}

list_parts() {
  local part
  for part in "${parts[@]}"; do printf '%-16s %s\n' "$part" "${tier_3[$part]:-the steps of --all}"; done
}

release_part=
case $* in
  '') order=("${tier_1[@]}") ;;
  --gate) order=("${gate[@]}") ;;
  --all) mapfile -t order < <(part_lines tier-2) ;;
  --release) mapfile -t order < <(release_lines) ;;
  '--release '*)
    [[ $# == 2 && " ${parts[*]} " == *" $2 "* && $2 != *' '* ]] || die "unknown part ${*:2}. The parts are: ${parts[*]}"
    release_part=$2
    mapfile -t order < <(part_lines "$release_part")
    ;;
  --parts)
    list_parts
    exit
    ;;
  -h | --help) exec sed -n '2,14s/^# \?//p' scripts/test.sh ;;
  *)
    steps="$(all_steps | paste -sd ' ') advisories"
    order=()
    for step; do
      if [[ $step == simulated-clusters ]]; then
        order+=(simulated-clusters-{1,2})
      else
        [[ " $steps " == *" $step "* ]] || die "unknown step $step; see --help. The steps are: $steps"
        order+=("$step")
      fi
    done
    ;;
esac
if [[ $* == --all || $* == --release* ]]; then order=(--resume "${order[@]}"); fi

[[ $* != --* ]] || announce "$1"
command -v cc > /dev/null || die "cc is missing: install a C compiler"
need_rust
run_lines "${order[@]}"
