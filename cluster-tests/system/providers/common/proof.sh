# shellcheck shell=bash disable=SC2034,SC2154
# The proof for a cloud's provider; sourced after lib.sh, never executed. On three nodes, an array of 100 tasks succeeds while calls are
# throttled, answers are lost, the leader is killed and machines are evicted. No failure is counted, and nothing that costs money is left.
#
# The suite defines four functions for its emulator:
#
#   fault throttle|lose|none          from now on, each call that creates a machine is throttled; is carried out, and fails; succeeds
#   fault_count throttle|lose|evict   prints how often that has happened
#   evict                             takes all running machines away, as the platform would
#   billed                            prints a line for each resource that is left
#
# Tasks write to files in $work, so the machines must see that directory.

# More flags of `provider add`.
provider_flags=()

exceeds() { (($(fault_count "$1") > $2)); }
nothing_is_billed() {
  local left
  left=$(billed) && [[ -z $left ]] || { say "$left"; false; }
}
leader_number() { hodei cluster status --output json | jq --exit-status --raw-output \
  '.leader as $id | .nodes[] | select(.id == $id).address | capture("(?<number>[0-9]+):").number'; }
leads_instead_of() {
  local number
  number=$(leader_number) && [[ $number != "$1" ]]
}

# inject FAULT COMMAND…: runs the command, and waits until the emulator has counted the fault.
inject() {
  local before
  before=$(fault_count "$1")
  "${@:2}"
  wait_for "the fault $1" exceeds "$1" "$before"
}

# Workers are not told the addresses 127.0.0.x, so the nodes get others on the loopback interface.
start_nodes() {
  local number verb=(init) launcher=("${user[@]}" HODEI_PROVIDERS_DIR="$work/providers")
  is_isolated || die "the proof needs a network of its own: call isolate"
  stop node KILL
  rm -rf "$work/home/.config"
  for number in 1 2 3; do
    ip address replace "192.0.2.$number/32" dev lo
    # Otherwise it would replace the workers that the cleanup removes.
    defer stop "node$number" KILL
    ((number == 1)) || verb=(join "192.0.2.1:$port" --token "$(token node)")
    start_ready "node$number" hodei-node "${verb[@]}" --data-dir "$work/home/node$number" --listen "192.0.2.$number:$port" --http off
  done
}

# prove CONFIG POOL_FLAG…
prove() {
  local leader number began=$SECONDS
  servers=192.0.2.1:$port,192.0.2.2:$port,192.0.2.3:$port
  start_nodes
  hodei provider add "$provider" --kind custom --set "command=$provider" --set nodes=all --set "config=$1" "${provider_flags[@]}" > /dev/null
  defer on_failure hodei provider get "$provider"

  # Later tasks hold their slots until they are interrupted, so the leader's death and the eviction both meet running tasks.
  install -m 666 /dev/null "$work/held"
  rm -f "$work/released"
  submit_array 100 "[ \$HODEI_TASK_ID -le 30 ] || [ -e $work/released ] || { echo >> $work/held; exec sleep 1000; }"
  fault throttle
  inject throttle hodei pool set pool --provider "$provider" "${@:2}" > /dev/null
  inject lose fault lose
  fault none
  wait_for "tasks that hold their slots" test -s "$work/held"

  leader=$(leader_number)
  stop "node$leader" KILL
  wait_for "a new leader" leads_instead_of "$leader"
  touch "$work/released"
  inject evict evict

  expect_array 100
  wait_for "the end of everything that costs money" nothing_is_billed
  say "100 tasks, $(wc -l < "$work/started") attempts, $(fault_count throttle) throttled calls, $(fault_count lose) lost answers," \
    "$(fault_count evict) evictions, $((SECONDS - began)) s"
  for number in 1 2 3; do stop "node$number" KILL; done
}
