#!/usr/bin/env bash
# Runs five nodes through three minutes of partitions, kills, pauses and lost answers, checks what their clients saw, and writes a
# report. docs/internals/partition-tests.md explains it.
#
#   scripts/jepsen.sh [--seed N] [--bug NAME] [--output DIRECTORY] [--simulate]
#
#   --seed N             chooses the order, durations and targets of the faults; default: 1
#   --bug NAME           enables a deliberate bug of cluster-tests/mutants*.txt, such as no-deduplication
#   --output DIRECTORY   gets report.html and the history; default: target/jepsen. Runs with different ones may overlap
#   --simulate           runs the simulation even if this machine can run real nodes
#
# It needs no root. Real nodes need user namespaces, /dev/net/tun and iproute2; otherwise it says what is missing and runs the
# simulation. Exit codes: 0 valid, 1 not valid, 2 no verdict.
#
# HODEI_BIN_DIR: use the programs in this directory, such as target/debug, instead of building them.
set -euo pipefail
caller_dir=$PWD
cd "$(dirname "$0")/.."
. scripts/lib.sh

# The exit code 1 is a verdict.
die() {
  say "${0##*/}: $*" >&2
  exit 2
}

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
seed=1 bug='' output=$target/jepsen simulated_because=''
while (($# > 0)); do
  case $1 in
    --seed | --bug | --output) [[ -n ${2:-} ]] || die "$1 needs a value" ;;&
    --seed) seed=$2 && shift ;;
    --bug) bug=$2 && shift ;;
    --output) output=$(cd "$caller_dir" && realpath -m -- "$2") && shift ;;
    --simulate) simulated_because='--simulate was given' ;;
    -h | --help) exec sed -n '2,15s/^# \?//p' scripts/jepsen.sh ;;
    *) die "unknown argument $1; see --help" ;;
  esac
  shift
done
[[ $seed =~ ^[0-9]{1,18}$ ]] || die "--seed: expected a number, not $seed"

unset FAILPOINTS
if [[ -n $bug ]]; then
  bugs=$(awk '/^[a-z]/ { print $1 }' cluster-tests/mutants{,-in-runs}.txt | tr + '\n')
  grep -qxF -- "$bug" <<< "$bugs" || die "--bug: $bug is not in cluster-tests/mutants.txt or mutants-in-runs.txt"
  export FAILPOINTS=bug::$bug=return
fi

# --- real nodes, or the simulation -----------------------------------------------------------------------------------

# Debian leaves these out of a user's PATH.
PATH=$PATH:/usr/sbin:/sbin

# Prints why this machine cannot run real nodes, or nothing if it can.
obstacle() {
  local missing error
  missing=$(lacks unshare:util-linux ip:iproute2 ss:iproute2 | sort -u | paste -sd ' ')
  if [[ -n $missing ]]; then
    say "these packages are missing: $missing"
  elif ! error=$(unshare -Urn ip link set lo up 2>&1); then
    say "user namespaces are not available ($error)"
  elif ! error=$(unshare -Urn ip tuntap add mode tap 2>&1); then
    say "/dev/net/tun cannot be used ($error)"
  fi
}

simulated_because=${simulated_because:-$(obstacle)}
if [[ -z $simulated_because ]]; then
  programs=(jepsen witness) command=(unshare -Urn) options=()
else
  say "running the simulation instead of real nodes, because $simulated_because"
  programs=(jepsen simulate) command=() options=("--simulate=$simulated_because")
fi

bin=${HODEI_BIN_DIR:-$target/debug}
if [[ -z ${HODEI_BIN_DIR:-} ]]; then
  need_rust
  say "building without optimization"
  cargo build "${quick_build[@]}" "${programs[@]/#/--bin=}" || die "the build has failed"
fi

# Checkers allow for short delays, but not for nodes that get less CPU time than their clients ask of them.
read -r load _ < /proc/loadavg
if [[ -z $simulated_because ]] && ((${load%.*} > 4 * $(nproc))); then
  say "warning: the load average is $load on $(nproc) cores, so the nodes may miss their time bounds" >&2
fi

# --- the run ---------------------------------------------------------------------------------------------------------

links='' work='' driver=''
cleanup() {
  trap '' INT TERM
  if [[ -n $driver ]] && kill "$driver" 2> /dev/null; then wait "$driver" || true; fi
  rm -rf "$links" "$work"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# Killed nodes start again, so the run keeps its own links to the programs, which another build cannot replace.
mkdir -p "$output" || die "cannot create $output"
links=$(mktemp -d "$output/programs.XXXXXX") || die "cannot write to $output"
for name in hodei-node static-agent "${programs[@]}"; do
  [[ -x $bin/$name ]] || die "no $name in $bin"
  ln -L "$bin/$name" "$links/${name/static/hodei}" 2> /dev/null || cp "$bin/$name" "$links/${name/static/hodei}"
done

# No fault needs a real disk, and one that other programs keep busy would stall the nodes' syncs.
readonly memory_kib=$((2 << 20))
if [[ -z ${TMPDIR:-} && -w /dev/shm ]] && (($(df -Pk /dev/shm | awk 'END { print $4 }') > memory_kib)); then TMPDIR=/dev/shm; fi
work=$(mktemp -d -p "${TMPDIR:-/tmp}" hodei-jepsen.XXXXXX) || die "cannot create a temporary directory"

TMPDIR=$work HODEI_BIN_DIR=$links "${command[@]}" "$links/jepsen" "$output" --seed "$seed" "${options[@]}" &
driver=$!
status=0
wait "$driver" || status=$?
driver=''
((status == 0)) || exit $((status == 1 ? 1 : 2))
