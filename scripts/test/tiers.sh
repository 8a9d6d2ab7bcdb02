# shellcheck shell=bash disable=SC2034
# Which steps belong to each tier, and to each part of the release check. Sourced by scripts/test.sh.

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

# Each part must finish within two hours on two cores, from a clean clone. Steps that need the same build therefore share a part.
# The part `tier-2` is --all. The other parts are tier 3, and their steps run one after the other.
readonly parts=(tier-2 sources images arm workloads providers operations installation timing mutants mutants-in-runs simulation-{1,2} soak)
declare -rA tier_3=(
  [sources]="workflow licences docs conformance fuzz"
  [images]="images"
  [arm]="portable-spawn arm"
  [workloads]="build-shipped api python-newest futures gangs long-jobs resume examples usage sbatch slurm-tools slurm-queries mpi interactive"
  [providers]="build-shipped ec2 cloud-run azure-vm lambda slurm"
  [operations]="build-shipped compose current-docker upgrade mpi-released vault archive kubernetes forge"
  [installation]="build-shipped deb lab vm"
  [timing]="timing jepsen"
  [mutants]="mutants damage power-cuts counts"
  [mutants-in-runs]="mutants-in-runs counts"
  [simulation-1]="simulation simulated-clusters-1 counts"
  [simulation-2]="simulated-clusters-2 counts"
  [soak]="failpoints soak counts"
)

# part_lines PART
part_lines() {
  if [[ $1 == tier-2 ]]; then
    printf '%s\n' "${tier_1[@]}" "${gate[@]}" "${tier_2[@]}"
  else
    tr ' ' '\n' <<< "packages ${tier_3[$1]}"
  fi
}

# The lines of all parts. Each step runs once, and `counts` checks all counts at the end.
release_lines() {
  local part
  for part in "${parts[@]}"; do part_lines "$part"; done | awk '$0 != "packages" && $0 != "counts" && !seen[$0]++'
  say counts
}

all_steps() { release_lines | tr ' ' '\n' | grep -v '&$'; }
