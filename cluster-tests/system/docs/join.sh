#!/usr/bin/env bash
# A new user's first day, typed into real interactive shells: the commands of docs/start/join.md with their output, enrolling while `dev`
# runs, names, and Tab. The last two steps are an administrator's first day, on machines with several networks.
#
#   join.sh [page] [beside_dev] [wrong_verb] [colleague] [names] [bash] [zsh] [fish] [addresses] [local_status]
. "$(dirname "$0")/../harness.sh"

need_root "for an agent that isolates the jobs of users"
need_all tmux:tmux zsh:zsh fish:fish ip:iproute2 nsenter:util-linux openssl:openssl
need_programs
use_home
start_node 1 init
start_agent agent --capacity 4

# --- terminals -------------------------------------------------------------------------------------------------------

terminal() { tmux -u -S "$work/tmux" -f /dev/null "$@"; }
close_windows() { [[ ! -S $work/tmux ]] || terminal kill-server; }
defer close_windows

keys() { terminal send-keys -t "$window" "$@"; }
screen() { terminal capture-pane -p -J -t "$window"; }

shows() {
  local text
  text=$(screen)
  say "$text"
  [[ $text == *"$1"* ]]
}

# open_window USER COMMAND…: a terminal with this shell, in the user's own home. It becomes $window.
open_window() {
  window=$1
  mkdir -p "$work/$1"
  terminal new-session -d -s "$1" -x 200 -y 50 -c "$work/$1" \
    env HOME="$work/$1" PATH="$PATH" LANG=C.UTF-8 PS1='here> ' "${@:2}"
}

# Before each prompt, bash appends the last exit code to a file.
open_bash() {
  open_window "$1" PROMPT_COMMAND="echo \$? >> $work/$1.codes" bash --norc --noprofile
  wait_for "the prompt" shows 'here>'
}

has_more_lines() { (($(wc -l < "$1") > $2)); }

# enter LINE: types it into bash on an empty screen, and waits for its success.
enter() {
  local codes=$work/$window.codes before
  before=$(wc -l < "$codes")
  keys C-l
  keys -l -- "$1"
  keys Enter
  wait_for "the end of $1" has_more_lines "$codes" "$before"
  [[ $(tail -n 1 "$codes") == 0 ]] || die "$1 has failed: $(screen)"
}

# invitation NAME: the command that `token create` prints for a new user.
invitation() { hodei token create --role user --name "$1" 2>&1 > /dev/null | sed -n 's/^  //p'; }

# --- docs/start/join.md ----------------------------------------------------------------------------------------------

# Masks what differs between runs: homes, hosts, ids, durations, numbers and the widths of columns.
masked() {
  sed -E -e "s#$work/ana#/home/ana#g" -e "s/\b$HOSTNAME\b/gpu01/g" -e 's/\b[0-9a-f]{8}(-[0-9a-f-]{27})?\b/ID/g' \
    -e 's/\b[0-9.]+ ?(ms|s)\b/TIME/g' -e 's/[0-9]+/N/g' -e 's/ +/ /g' -e 's/ $//'
}

shows_line() {
  local text
  text=$(screen | masked)
  say "$text"
  grep -qxF -- "$(masked <<< "$1")" <<< "$text"
}

is_started() { [[ $(hodei job logs "$(hodei job list --user ana --state running --output quiet)") == started ]]; }

test_page() {
  local lines line
  mapfile -t lines < <(sed -n '/^```console$/,/^```$/{/^```/!p}' docs/start/join.md)
  ((${#lines[@]} > 10)) || die "docs/start/join.md has no commands"
  open_bash ana
  for line in "${lines[@]}"; do
    case $line in
      '$ hodei-node enroll '*) enter "$(invitation ana)" ;;
      '$ hodei-node job list'*)
        # A reader types more slowly than the job starts.
        wait_for "the job's start" is_started
        enter "${line#'$ '}"
        ;;
      '$ '*) enter "${line#'$ '}" ;;
      *) wait_for "the page's line '$line'" shows_line "$line" ;;
    esac
  done
}

# --- defaults and names ----------------------------------------------------------------------------------------------

test_beside_dev() {
  open_bash bob
  launcher=(env HOME="$work/bob")
  start_dev --nodes 1 --data-dir "$work/dev"
  launcher=()
  # A user of the `dev` cluster itself must not outlast it as the default.
  enter 'eval "$(hodei-node token create --role user 2>&1 > /dev/null | tail -n 1) --identity guest"'
  wait_for "the default of dev to stay" shows 'your default is unchanged'
  enter "$(invitation bob)"
  wait_for "the way to dev" shows 'no longer the default; use it with: export HODEI_SERVER='
  enter 'hodei-node job run --name beside -- true'
  expect_in "the jobs of bob" beside "$(hodei job list --user bob)"
  stop dev
  enter 'hodei-node job get beside'
}

test_wrong_verb() {
  expect_in "join with a user's token" 'run `hodei-node enroll`' \
    "$(hodei-node join "127.0.0.1:$port" --token "$(token user)" --data-dir "$work/none" --listen "127.0.0.2:$port" --http off 2>&1 || true)"
}

test_colleague() {
  local theirs answer
  open_bash cleo
  enter "$(invitation cleo)"
  hodei team put lab --member cleo > /dev/null
  theirs=$(hodei job submit --name theirs --team lab --hold --output quiet -- true)
  for answer in n:Pending y:Cancelled; do
    enter "clear; echo ${answer%:*} | script -qec 'hodei-node job cancel theirs' /dev/null; true"
    wait_for "the question" shows 'Cancel it'
    expect "the job after the answer" "${answer#*:}" "$(hodei job get "$theirs" --output json | jq -r .state)"
  done
}

test_names() {
  local older newer words
  older=$(hodei job submit --name twice --output quiet -- sleep 600)
  newer=$(hodei job submit --name twice --output quiet -- sleep 600)
  hodei job cancel "$newer" > /dev/null
  hodei job wait "$newer" &> /dev/null || true
  for words in 'job '{get,logs,cancel,wait,explain,files,download,tasks,hold}' twice' 'job exec twice -- true' 'audit --on twice' \
    'events --job twice' 'job submit --depends-on twice -- true'; do
    # shellcheck disable=SC2086
    expect_in "$words" "newest job, ${newer: -8}; another one of that name has not ended: ${older: -8}" "$(hodei $words 2>&1 || true)"
  done
  expect "the note for an id" "" "$(hodei job get "$newer" 2>&1 > /dev/null)"
  hodei job cancel "$older" > /dev/null
  hodei job wait "$older" &> /dev/null || true
  expect "the note without live jobs" "" "$(hodei job get twice 2>&1 > /dev/null)"

  printf 'version = 2\nname = "flow"\n[jobs.wait]\nrun = "sleep 600"\n' > "$work/flow.toml"
  older=$(hodei pipeline submit --file "$work/flow.toml" --output quiet)
  newer=$(hodei pipeline submit --file "$work/flow.toml" --output quiet)
  expect_in "pipeline get last" "$newer" "$(hodei pipeline get last --output json)"
  expect_in "pipeline cancel" "has not ended: ${older: -8}" "$(hodei pipeline cancel flow 2>&1)"
  hodei pipeline cancel "$older" &> /dev/null
}

# --- Tab -------------------------------------------------------------------------------------------------------------

# After a flag, zsh adds = instead of a space.
is_completed() { shows "$1 #" || shows "$1=#"; }

# completes TYPED REST
completes() {
  keys C-u C-l
  keys -l "hodei-node $1"
  keys Tab
  # Only a real completion ends up before this mark; fish also shows suggestions.
  keys -l '#'
  wait_for "Tab after '$1'" is_completed "hodei-node $1$2"
  keys C-u
}

check_completion() {
  completes pipe line
  completes 'job expl' ain
  completes 'job run --memo' ry
  completes 'job run --cpu 2 --keep-on' -failure
  completes '--output json job canc' el
  completes 'job list --output js' on
  completes 'cluster transfer-' leader
  completes 'cluster transfer-leader --ident' ity
  completes 'cluster upgrade fin' alize
  completes 'cluster upgrade finalize --request' -timeout
}

# load_completion LINE
load_completion() {
  keys -l "$1; echo loaded-\$HOME"
  keys Enter
  wait_for "the completion to load" shows "loaded-$work"
}

test_bash() {
  open_bash bash
  load_completion 'source <(hodei-node completion bash)'
  check_completion
}

test_zsh() {
  open_window zsh zsh --no-rcs
  load_completion 'autoload -U compinit; compinit -u; source <(hodei-node completion zsh)'
  check_completion
}

test_fish() {
  open_window fish fish --no-config
  load_completion 'hodei-node completion fish | source'
  check_completion
}

# --- machines --------------------------------------------------------------------------------------------------------

# on MACHINE COMMAND…
on() { nsenter --target "${pid[$1]}" --net --mount env HOME="$work/$1" "${@:2}"; }

# add_machine NAME: namespaces with only loopback, and an empty /var/lib for the default data directories.
add_machine() {
  need_root "for network namespaces"
  mkdir "$work/$1"
  start_ready "$1" unshare --net --mount sh -ec 'ip link set lo up; mount -t tmpfs none /var/lib; echo ready; exec sleep infinity'
}

# add_network MACHINE…: creates these machines in one network. They get the addresses 10.0.0.1, 10.0.0.2 and so on.
add_network() {
  local switch=$1-switch machine number=0
  add_machine "$switch"
  on "$switch" ip link add hub up type bridge

  for machine; do
    add_machine "$machine"
    on "$switch" ip link add "port$((++number))" up master hub type veth peer eth0 netns "${pid[$machine]}"
    on "$machine" sh -ec "ip link set eth0 up; ip address add 10.0.0.$number/24 dev eth0"
  done
}

# add_uplink MACHINE ADDRESS: a second network with the default route, which no other machine reaches.
add_uplink() {
  on "$1" sh -ec "ip link add uplink up type veth peer outside; ip link set outside up
    ip address add $2/24 dev uplink; ip route add default via 198.51.100.1"
}

# start_on MACHINE ARGUMENT…: the process MACHINE-node. It does not use `on`, whose subshell would take its signals.
start_on() { start_ready "$1-node" nsenter --target "${pid[$1]}" --net --mount env HOME="$work/$1" hodei-node "${@:2}"; }

node_token() { on "$1" hodei-node token create --role node --output quiet --request-timeout 60s; }

# sees_healthy MACHINE ADDRESSES: whether the machine's status shows healthy nodes at exactly these addresses.
sees_healthy() {
  local addresses
  addresses=$(on "$1" hodei-node cluster status --output json | jq -r '[.nodes[] | select(.healthy).address] | join(" ")') ||
    return
  say "$addresses"
  [[ $addresses == "$2" ]]
}

# certifies_head PORT: whether the certificate at this port of the first node names its private address.
certifies_head() {
  on plain openssl s_client -connect "10.0.0.1:$1" < /dev/null | openssl x509 -noout -checkip 10.0.0.1 | grep 'does match'
}

test_addresses() {
  local all='10.0.0.1:50051 10.0.0.2:50051 10.0.0.3:50051' machine
  add_network head dual plain
  add_uplink head 198.51.100.10
  add_uplink dual 198.51.100.20
  start_on head init
  wait_for "the address of the default route" sees_healthy head 198.51.100.10:50051

  # The second node is told the first one's uplink, and its route there leads through its own uplink.
  on dual hodei-node join 10.0.0.1 --token "$(node_token head)" --prepare-only
  start_on dual run
  start_on plain join 10.0.0.1 --token "$(node_token head)"
  wait_for "the private addresses" sees_healthy plain "$all"
  wait_for "the new address in the node's certificate" certifies_head 50051
  wait_for "the new address in the HTTP certificate" certifies_head 8080

  stop head-node
  start_on head run
  expect_in "the address after a restart" 10.0.0.1:50051 "$(grep serving "$work/head-node.log")"

  stop head-node
  start_on head run --advertise 198.51.100.10
  wait_for "the advice about a wrong --advertise" grep 'at 198.51.100.10:50051: .*set --advertise' "$work/head-node.log"
  for machine in head dual plain; do stop "$machine-node"; done
}

test_local_status() {
  local both='10.0.0.1:50051 10.0.0.2:50051' advice
  add_network first second
  start_on first init
  start_on second join 10.0.0.1 --token "$(node_token first)" --data-dir /var/lib/hodei/node
  wait_for "the status beside the directory of the systemd unit" sees_healthy second "$both"

  stop first-node
  wait_for "the status without a quorum" sees_healthy second ''
  start_on first run
  wait_for "the quorum" sees_healthy second "$both"

  # Other commands print two commands, which enroll the user.
  advice=$(on second hodei-node job list 2>&1 || true)
  expect_in "the way to a token" '`hodei-node token create --role user --name NAME --data-dir /var/lib/hodei/node`' "$advice"
  expect_in "the way to enroll" '`hodei-node enroll 10.0.0.2:50051 --token TOKEN`' "$advice"
  on second hodei-node enroll 10.0.0.2:50051 \
    --token "$(on second hodei-node token create --role user --name ana --data-dir /var/lib/hodei/node --output quiet)"
  on second hodei-node job list
  stop first-node
  stop second-node
}

run_steps page beside_dev wrong_verb colleague names bash zsh fish addresses local_status
