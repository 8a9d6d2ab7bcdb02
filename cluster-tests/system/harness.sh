# shellcheck shell=bash disable=SC2034
# What all suites share. A suite sources this file first, and then runs in the repository's root until a command fails:
#
#   . "$(dirname "$0")/../harness.sh"
#   need_programs
#   use_home
#   start_cluster
#   start_agent agent
#   expect "the output" hello "$(hodei job run -- echo hello)"
#
# However the suite exits, its deferred actions run, its background processes are killed, and its directory $work is deleted.
# A failure prints the last lines of each log in $work. A success prints the number of `expect` and `wait_for` checks.
#
# HODEI_BIN_DIR: test the programs in this directory instead of building them.
# HODEI_TEST_PORT: the first of ten ports that the suite may use; default: random.
set -euo pipefail
suite_file=$(realpath "$0") suite_arguments=("$@")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. scripts/lib.sh

readonly wait_timeout=180
repository=$PWD
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
port=${HODEI_TEST_PORT:-$((20000 + RANDOM % 1000 * 10))}

# --- the work directory and the cleanup ------------------------------------------------------------------------------

is_isolated() { [[ $$ == 1 && -n ${ISOLATED_WORK:-} ]]; }
if is_isolated; then work=$ISOLATED_WORK keep_work=yes; else work=$(mktemp -d -t hodei.XXXXXX) keep_work=no; fi
chmod go+x "$work" # Isolated jobs must reach their directories.
deferred=() checks=0 show_logs=yes
declare -A pid=()

# defer COMMAND…: runs it at the exit, before the actions that were deferred earlier. `defer on_failure COMMAND…` is for diagnostics.
defer() { deferred=("${*@Q}" "${deferred[@]}"); }
on_failure() { ((exit_status == 0 || exit_status == 130)) || "$@" >&2; }

cleanup() {
  local exit_status=$? action name
  set +eu
  trap : INT TERM HUP
  [[ $show_logs == no ]] || on_failure find "$work" -maxdepth 2 -name '*.log' -exec tail --verbose -n 10 {} +
  for action in "${deferred[@]}"; do eval "$action"; done
  for name in "${!pid[@]}"; do stop "$name" KILL; done
  [[ $keep_work == yes ]] || rm -rf "$work"
  ((exit_status != 0 || checks == 0)) || say "$checks passed"
  exit "$exit_status"
}
trap cleanup EXIT
trap 'exit 130' INT TERM HUP

# --- requirements ----------------------------------------------------------------------------------------------------

# need_root PURPOSE
need_root() { [[ $(id -u) == 0 ]] || die "needs root, $1"; }

build_workspace() {
  need_rust
  cargo build --workspace --bins --locked
}

# Builds the program `soak`, and those that it starts, in $target/checked.
build_soak() {
  need_rust
  cargo build "${checked_build[@]}" --bin={soak,hodei-node,hodei-agent,witness}
}

# Sets $bin to the directory with hodei-node and hodei-agent, and puts it in PATH.
need_programs() {
  if [[ -z ${HODEI_BIN_DIR:-} ]]; then
    need_rust
    cargo build "${without_tools[@]}" --bins
  fi
  bin=$(realpath -m "${HODEI_BIN_DIR:-$target/debug}")
  [[ -x $bin/hodei-node && -x $bin/hodei-agent ]] || die "no hodei-node and hodei-agent in $bin"
  export HODEI_BIN_DIR=$bin PATH=$bin:$PATH
}

# need_release COMMIT: sets $released to the directory with the programs of that release. They are built once.
need_release() {
  local commit
  commit=$(git rev-parse --verify --quiet --short=7 "$1^{commit}") || die "$1 is not a commit of this repository"
  released=$target/released-$commit
  [[ ! -d $released ]] || return 0

  need_rust
  say "building $commit"
  git worktree add --quiet --detach "$work/source" "$commit"
  defer git worktree remove --force "$work/source"
  defer rm -rf "$released.build"
  (cd "$work/source" && CARGO_TARGET_DIR=$released.build cargo build --bins --locked -p hodei-node -p hodei-agent)
  mkdir -p "$released.new"
  cp "$released.build"/debug/hodei-{node,agent} "$released.new/"
  mv "$released.new" "$released"
}

# In a build for tests, only `static-agent` is static.
static_agent() { if [[ -x $bin/static-agent ]]; then say "$bin/static-agent"; else say "$bin/hodei-agent"; fi; }

# test_program NAME: builds this test target and prints its path.
test_program() {
  need_rust >&2
  cargo test --workspace --locked --test "$1" --no-run --message-format json-render-diagnostics |
    jq --exit-status --slurp --raw-output --arg name "$1" '.[] | select(.target.name == $name and .executable).executable'
}

# need_conda COMMAND DIRECTORY PACKAGE…: unless the command is in PATH, installs the packages from conda-forge into the directory.
need_conda() {
  PATH=$PATH:$2/bin
  ! command -v "$1" > /dev/null || return 0
  command -v micromamba > /dev/null || die "missing: install $1, or micromamba"
  say "installing ${*:3}"
  micromamba create --quiet --yes --prefix "$2" --channel conda-forge "${@:3}"
}

# need_npm DIRECTORY: installs the packages of its package.json, and puts their commands in PATH.
need_npm() {
  local install=(npm install --prefix "$1" --no-save --no-package-lock --no-audit --no-fund --ignore-scripts --loglevel=error) node
  need_all node:nodejs npm:npm
  node=node-linux-$(node -p process.arch)
  if ! cmp -s "$1/package.json" "$1/node_modules/installed.json"; then
    say "installing $1/package.json"
    # Debian 12 has Node.js 18, which is too old.
    (($(node -p 'process.versions.node.split(".")[0]') >= 26)) || install+=("$node@26")
    "${install[@]}"
    cp "$1/package.json" "$1/node_modules/installed.json"
  fi
  PATH=$1/node_modules/$node/bin:$1/node_modules/.bin:$PATH
}

# debian_root DIRECTORY PACKAGE,…: creates a minimal Debian with these packages. The first call needs a Debian mirror.
debian_root() {
  local cached=$target/debian-${2//,/+}.tar
  mkdir "$1"
  if [[ -f $cached ]]; then
    tar -x -f "$cached" -C "$1"
    return
  fi
  need debootstrap debootstrap
  say "bootstrapping a Debian system (once)"
  unshare --mount --pid --fork --kill-child --mount-proc \
    debootstrap --variant=minbase --include="$2" bookworm "$1" "${HODEI_VM_MIRROR:-http://deb.debian.org/debian}" \
    > "$work/debootstrap.log" 2>&1 || die "debootstrap failed"
  tar -c -f "$cached.new" -C "$1" .
  mv "$cached.new" "$cached"
}

# --- isolation -------------------------------------------------------------------------------------------------------

# Runs the suite again from its first line, with its own mounts and process ids, and no network but loopback. Only that second run
# returns from this function, so install everything before it.
isolate() {
  local namespaces=(--net --mount --pid --kill-child --mount-proc)
  if is_isolated; then
    # The first run has deferred the same actions.
    deferred=()
    ip link set lo up
    # The nodes' ports lie in the ephemeral range, so a client could take one before its node listens.
    say 50051-50099 > /proc/sys/net/ipv4/ip_local_reserved_ports || true
    return
  fi
  need_all ip:iproute2 unshare:util-linux
  [[ $(id -u) == 0 ]] || namespaces+=(--map-root-user)
  ISOLATED_WORK=$work unshare "${namespaces[@]}" "$suite_file" "${suite_arguments[@]}" &
  pid[suite]=$! show_logs=no
  defer stop suite KILL
  finish suite
  exit
}

# unset_variables PREFIX…
unset_variables() {
  local prefix name
  for prefix; do
    for name in $(compgen -e "$prefix" || true); do unset "$name"; done
  done
}

# Hides the user's cluster and settings, and the machine's Docker engine. Cargo does not work afterwards.
use_home() {
  unset_variables HODEI_ XDG_
  export HOME=$work/home DOCKER_HOST=unix://$work/no-engine
  mkdir -p "$HOME"
}

# --- checks ----------------------------------------------------------------------------------------------------------

# expect WHAT WANTED GOT, expect_in WHAT PART GOT, expect_like WHAT PATTERN GOT
expect() { [[ $3 == "$2" ]] && ((++checks)) || die "$1: expected '$2', got '$3'"; }
expect_in() { [[ $3 == *"$2"* ]] && ((++checks)) || die "$1: expected '$2' in '$3'"; }
# shellcheck disable=SC2053
expect_like() { [[ $3 == $2 ]] && ((++checks)) || die "$1: expected '$2', got '$3'"; }

# wait_for WHAT COMMAND…: repeats the command until it succeeds.
wait_for() {
  local deadline=$((SECONDS + wait_timeout)) said
  until said=$("${@:2}" 2>&1); do
    ((SECONDS < deadline)) || die "timed out waiting for $1${said:+: $said}"
    sleep 0.2
  done
  ((++checks))
}

# run_steps STEP…: calls test_STEP for each of the suite's arguments or, if it has none, for each STEP.
run_steps() {
  local step
  for step in "${suite_arguments[@]}"; do [[ " $* " == *" $step "* ]] || die "unknown step $step; there are: $*"; done
  ((${#suite_arguments[@]} == 0)) || set -- "${suite_arguments[@]}"
  for step; do
    say "==> $step"
    "test_$step"
  done
}

# run_ignored PROGRAM ARGUMENT…: runs ignored Rust tests, and fails if the filter matches none.
run_ignored() {
  "$@" --ignored | tee "$work/ignored"
  grep -q '^test result: ok. [1-9]' "$work/ignored" || die "no test matches: $*"
}

# --- background processes --------------------------------------------------------------------------------------------

# start NAME COMMAND…: its output goes to $work/NAME.log, and its process id is ${pid[NAME]}.
start() {
  : > "$work/$1.log"
  "${@:2}" >> "$work/$1.log" 2>&1 < /dev/null &
  pid[$1]=$!
}

# finish NAME: waits for its exit, and returns its status.
finish() {
  local status=0
  wait "${pid[$1]}" || status=$?
  unset "pid[$1]"
  return "$status"
}

# stop NAME [SIGNAL]: does nothing if it is stopped already.
stop() {
  [[ -z ${pid[$1]:-} ]] || { kill "-${2:-TERM}" "${pid[$1]}"; finish "$1"; } 2> /dev/null || true
}

has_exited() { ! kill -0 "${pid[$1]}" 2> /dev/null; }

# --- clusters --------------------------------------------------------------------------------------------------------

node_subnet=127.0.0
servers=$node_subnet.1:$port,$node_subnet.2:$port,$node_subnet.3:$port
# A command such as `env NAME=VALUE` that the functions below put in front of the program.
launcher=()

hodei() { hodei-node --server "$servers" --request-timeout 60s "$@"; }
token() { hodei token create --role "$1" --output quiet; }

# start_ready NAME COMMAND…: starts a program, and waits for its line `ready`.
start_ready() {
  local checks=0 # This wait is not a check.
  start "$1" "${launcher[@]}" "${@:2}"
  wait_for "$1" is_ready_or_gone "$1"
  ! has_exited "$1" || die "$1 has exited"
}
is_ready_or_gone() { grep -qx ready "$work/$1.log" || has_exited "$1"; }

# start_node NUMBER VERB [ARGUMENT…]: the process nodeNUMBER, with its data in $HOME/nodeNUMBER.
start_node() { start_ready "node$1" hodei-node "${@:2}" --data-dir "$HOME/node$1" --listen "$node_subnet.$1:$port" --http off; }

# start_cluster [FLAG…]: three nodes.
# shellcheck disable=SC2120
start_cluster() {
  local number
  start_node 1 init "$@"
  for number in 2 3; do start_node "$number" join "$node_subnet.1:$port" --token "$(token node)" "$@"; done
}

# start_agent NAME [FLAG…]: it stops before the nodes, because it reports to them.
start_agent() {
  start "$1" "${launcher[@]}" "$bin/hodei-agent" --server "$servers" --token "$(token agent)" --data-dir "$HOME/$1" \
    --drain-timeout 1s "${@:2}"
  defer stop "$1"
}

# start_dev FLAG…: `hodei-node dev`, as the process dev.
start_dev() {
  defer stop dev
  start_ready dev hodei-node dev "$@"
}
