#!/usr/bin/env bash
# Shows on this machine what Hodei does: three nodes, two agents, one job, and the leader killed in the middle of it.
#
# It builds both programs into target/quick, creates a cluster on loopback with one-time tokens and mTLS, and submits a job to a
# follower. The job prints a chain of 200 checksums. After the first 100, the script kills the leader (SIGKILL), to which the job's
# agent is connected, while it follows the log on another node. The log must continue without a lost or repeated line, and the job
# must succeed in its first attempt. Exits non-zero otherwise, and leaves nothing running.
#
# HODEI_BIN_DIR: use the binaries in this directory instead of building them.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib.sh
[[ $# == 0 ]] || die "unknown argument $1; it takes none"

need sha256sum coreutils
need cmp diffutils

target=${CARGO_TARGET_DIR:-$PWD/target}
bin=${HODEI_BIN_DIR:-$target/quick}
if [[ -z ${HODEI_BIN_DIR:-} ]]; then
  need_rust
  say "building without optimization (the first time takes some minutes)"
  # The static agent also runs inside images.
  cargo build "${quick_build[@]}"
  mkdir -p "$bin"
  cp --remove-destination "$target/debug/hodei-node" "$bin/hodei-node"
  cp --remove-destination "$target/debug/static-agent" "$bin/hodei-agent"
fi
[[ -x $bin/hodei-node && -x $bin/hodei-agent ]] || die "no hodei-node and hodei-agent in $bin"

readonly lines=200
# In seconds, for each step. Only a failure takes this long: a busy machine must not miss it.
readonly step_timeout=120

work=$(mktemp -d)
nodes=() others=() # process ids
# finish PID…: SIGTERM, and SIGKILL for those that have not exited five seconds later.
finish() {
  local limit=$((SECONDS + 5))
  (($# > 0)) || return 0
  kill -TERM "$@" 2> /dev/null || return 0
  while kill -0 "$@" 2> /dev/null && ((SECONDS < limit)); do sleep 0.05; done
  kill -KILL "$@" 2> /dev/null || true
}
cleanup() {
  local status=$? log
  trap - EXIT INT TERM
  if [[ $status != 0 && $status != 130 ]]; then
    for log in "$work"/*.err; do
      [[ -s $log ]] && { printf -- '--- last lines of %s\n' "${log##*/}"; tail -n 8 "$log"; } >&2
    done
  fi
  # Clients and agents first, so that they can disconnect cleanly.
  finish "${others[@]}"
  finish "${nodes[@]}"
  wait 2> /dev/null || true
  rm -rf "$work"
  exit "$status"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# The command line writes a default identity into the user's home; this one is not the user's.
export HOME=$work/home XDG_CONFIG_HOME=$work/home/.config
mkdir -p "$HOME"
for name in $(compgen -e HODEI_ || true); do unset "$name"; done

# --- helpers ---------------------------------------------------------------------------------------------------------

export HODEI_IDENTITY=$work/node1/admin
# servers NODES: the addresses of these nodes (numbers, comma-separated).
servers() { sed -E "s/[0-9]/127.0.0.&:$port/g" <<< "$1"; }
# hodei NODES ARGS…: the command line as the administrator, with these nodes as servers.
hodei() { "$bin/hodei-node" --server "$(servers "$1")" --request-timeout "${request_timeout:-$step_timeout}s" "${@:2}"; }

# start NAME COMMAND…: in the background, output in files; its process id is ${pid[NAME]}.
declare -A pid
start() {
  local name=$1
  shift
  "$@" > "$work/$name.out" 2> "$work/$name.err" &
  pid[$name]=$!
  if [[ $name == node* ]]; then nodes+=("$!"); else others+=("$!"); fi
}

# wait_until WHAT COMMAND…: repeats the command until it succeeds.
wait_until() {
  local limit=$((SECONDS + step_timeout)) what=$1
  shift
  until "$@"; do
    ((SECONDS < limit)) || die "timed out after $step_timeout s waiting until $what"
    sleep 0.05
  done
}

ready() {
  kill -0 "${pid[$1]}" 2> /dev/null || die "$1 exited before it was ready: $(tail -n 1 "$work/$1.err")"
  grep -qsx ready "$work/$1.out"
}

# A little JSON, so that no other program is needed; our names and values hold no braces, brackets or spaces.
# rows: the objects of the innermost array (or the one object there is), one per line, objects within them left out.
rows() { tr -d ' \n' | sed -E ':again; s/"[a-z_]+":\{[^{}]*\}/"_":0/; t again' | grep -o '{[^{}]*}'; }
# field NAME: the value of the first such field on standard input, without quotes.
field() { grep -o "\"$1\":[^,}]*" | head -n 1 | cut -d : -f 2- | tr -d '"' || true; }

status() { request_timeout=2 hodei "$1" cluster status --output json 2> /dev/null; }
# leader_at NODE: the leader as this node knows it. The nodes join in order, so their Raft ids are their numbers.
leader_at() { status "$1" | tr -d ' \n' | field leader; }
job_field() { hodei "$alive" job get "$job" --output json | tr -d ' \n' | sed -E 's/\[[^]]*\]/0/g' | rows | field "$1"; }
# The node to which the job's agent is connected.
job_gateway() { hodei "$alive" worker list --output json | rows | grep -F "\"$worker\"" | field gateway; }
count() { grep -c "$1" || true; }
voters_are() { [[ $(status "$alive" | rows | count '"role":"voter"') == "$1" ]]; }
workers_are() { [[ $(hodei "$alive" worker list --output json | rows | count '"state":"Ready"') == "$1" ]]; }
running() { [[ $(job_field state) == Running ]]; }
leads() { [[ $(leader_at "$1") == "$1" ]]; }
# On a busy machine another node may win the election, so callers repeat this.
make_leader() { leads "$1" || { request_timeout=10 hodei "$alive" cluster transfer-leader "$1" > /dev/null 2>&1; leads "$1"; }; }
lines_seen() { wc -l < "$work/follow.out"; }
now_ms() { printf '%s' $((${EPOCHREALTIME/[.,]/} / 1000)); }

# --- the job, and its expected output --------------------------------------------------------------------------------

# Each line is the checksum of the line before. Halfway, the job waits for the file $2, so it cannot end before the kill.
cat > "$work/job.sh" << 'JOB'
line=hodei
for ((i = 1; i <= $1; i++)); do
  line="$i $(sha256sum <<< "$line")"
  echo "${line%% -}"
  while ((i == $1 / 2)) && [[ ! -e $2 ]]; do sleep 0.02; done
done
JOB
bash "$work/job.sh" "$lines" "$work" > "$work/expected"

# --- the cluster -----------------------------------------------------------------------------------------------------

in_use() {
  local host
  for host in 127.0.0.1 127.0.0.2 127.0.0.3; do (: < "/dev/tcp/$host/$1") 2> /dev/null && return 0; done
  return 1
}
port=50051
while in_use $port; do port=$((port + 1)); done

serve() { # serve NUMBER VERB…
  local number=$1
  shift
  start "node$number" "$bin/hodei-node" "$@" --data-dir "$work/node$number" --listen "127.0.0.$number:$port" --http off
}
token() { hodei 1 token create --role "$1" --output quiet; }

say "starting three nodes on 127.0.0.1, 127.0.0.2 and 127.0.0.3, port $port"
alive=1,2,3
serve 1 init
wait_until "node 1 is ready" ready node1
for number in 2 3; do
  serve "$number" join "127.0.0.1:$port" --token "$(token node)"
  wait_until "node $number is ready" ready "node$number"
done
wait_until "all three nodes vote" voters_are 3

say "starting two agents, one on node 1 and one on node 2"
for number in 1 2; do
  start "agent$number" "$bin/hodei-agent" --server "127.0.0.$number:$port" --token "$(token agent)" \
    --data-dir "$work/agent$number" --capacity 1
done
wait_until "both agents are ready" workers_are 2

wait_until "node 1 leads" make_leader 1
job=$(hodei 3 job submit --name checksums --output quiet -- bash "$work/job.sh" "$lines" "$work/killed")
wait_until "the job runs" running
worker=$(job_field worker_id)
say "job $job runs"

# --- the fault -------------------------------------------------------------------------------------------------------

# Whether the job's gateway leads, and half of the log has arrived through another node. On a busy machine, the agent and the
# leadership can move to another node meanwhile.
follower=''
ready_for_kill() {
  gateway=$(job_gateway) && [[ $gateway == [123] ]] || return 1
  if [[ -z $follower || $follower == "$gateway" ]]; then
    [[ -z $follower ]] || finish "${pid[follow]}"
    follower=$((gateway % 3 + 1))
    say "its agent is connected to node $gateway; following its log on node $follower"
    : > "$work/follow.out"
    start follow "$bin/hodei-node" --server "$(servers "$follower")" --request-timeout "${step_timeout}s" job logs -f "$job"
  fi
  kill -0 "${pid[follow]}" 2> /dev/null || die "following the log ended too early"
  (($(lines_seen) == lines / 2)) && make_leader "$gateway" && [[ $(job_gateway) == "$gateway" ]]
}
has_new_leader() { leader=$(leader_at "$follower") && [[ $leader == [123] && $leader != "$gateway" ]]; }

wait_until "the job's gateway leads and half of the log has arrived" ready_for_kill
killed_at=$(lines_seen)
outage=$(now_ms)
kill -KILL "${pid[node$gateway]}"
{ wait "${pid[node$gateway]}" || true; } 2> /dev/null
: > "$work/killed"
third=$((6 - gateway - follower))
nodes=("${pid[node$follower]}" "${pid[node$third]}")
alive=$follower,$third
wait_until "another node leads" has_new_leader
outage=$(($(now_ms) - outage))
say "killed node $gateway, the leader, after $killed_at of $lines lines; node $leader led $outage ms later"

# --- the verdict -----------------------------------------------------------------------------------------------------

verdict=0
hodei "$alive" job wait --timeout "${step_timeout}s" --output quiet "$job" > /dev/null || verdict=$?
[[ $verdict == 0 ]] || die "the job exited with $verdict instead of 0"
follow_status=0
wait "${pid[follow]}" || follow_status=$?
others=("${pid[agent1]}" "${pid[agent2]}")
[[ $follow_status == 0 ]] || die "following the log ended with $follow_status"
[[ $(job_field state) == Succeeded ]] || die "the job is $(job_field state)"
[[ $(job_field attempt) == 1 ]] || die "the job took $(job_field attempt) attempts"
cmp "$work/expected" "$work/follow.out" > /dev/null ||
  die "the log differs from what was computed here: $(diff "$work/expected" "$work/follow.out" | head -n 3 | paste -sd ' ')"
for node in ${alive//,/ }; do
  hodei "$node" job logs "$job" | cmp - "$work/expected" > /dev/null || die "node $node shows a different log"
done

cat << SUMMARY

  leader before     node $gateway (the job's agent was connected to it)
  leader after      node $leader
  without a leader  $outage ms
  lines seen        $(lines_seen) of $lines, none lost, none repeated, $killed_at of them before the kill
  checksums         all as computed here beforehand
  job               Succeeded in attempt 1
SUMMARY
