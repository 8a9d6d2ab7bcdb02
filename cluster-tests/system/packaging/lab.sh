#!/usr/bin/env bash
# A small lab: three machines with systemd and a shared /home, set up from the Debian packages by the manual's commands. First the
# tutorial runs on them, up to its fourth step. Then two users share a permanent cluster, and neither can read, change or disturb the
# other's jobs. At last one machine loses /home and another is updated, and no job fails or starts again.
#
# The first run needs a Debian mirror.
# shellcheck disable=SC2016

# debootstrap creates devices, which a directory in memory usually forbids.
export TMPDIR=/var/tmp
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/packaging/lab/machines.sh

need_root "to start machines"
need_all systemd-nspawn:systemd-container jq:jq
if ! is_isolated; then
  need_programs
  mkdir "$work"/{programs,home}
  ln -s "$bin/hodei-node" "$work/programs/"
  ln -s "$(static_agent)" "$work/programs/hodei-agent"
  HODEI_BIN_DIR=$work/programs scripts/build-deb.sh --quick "$work/packages"
  for machine in "${machines[@]}"; do debian_root "$work/$machine" adduser,systemd-sysv,dbus,needrestart,procps,sudo; done
fi
make_cgroups
isolate
start_machines

# follow USER MACHINE PAGE HEADING N [EXPRESSION…]: runs the n-th block of commands below the heading, after sed.
follow() {
  local commands
  commands=$(awk -v heading="## $4" -v wanted="$5" '
    /^## / { here = ($0 == heading) }
    here && /^```/ { inside = ($0 == "```sh" && ++count == wanted); next }
    here && inside' "$3" | sed "${@:6}" -e '')
  [[ -n $commands ]] || die "$3 has no block $5 below \"$4\""
  as "$1" "$2" bash -ec "$commands"
}

readonly units=deploy/systemd/README.md tutorial=docs/start/tutorial.md
readonly admin_variables=(HODEI_SERVER=127.0.0.1 HODEI_IDENTITY=/var/lib/hodei/node/admin)
readonly as_admin=(-e "1i export ${admin_variables[*]}")
hodei() { on a env "${admin_variables[@]}" hodei-node --request-timeout 60s "$@"; }
# by USER ARGUMENT…
by() { as "$1" a hodei-node --request-timeout 60s "${@:2}"; }
job() { hodei job get "$1" --output json | jq -r "$2"; }
has_state() { [[ $(job "$1" .state) == "$2" ]]; }
main_pid() { on "$1" systemctl show --property MainPID --value "$2"; }

# is_complete COMMAND…: this command line sees three healthy voters and three workers.
is_complete() {
  [[ $("$@" cluster status --output json | jq '[.nodes[] | select(.role == "voter" and .healthy)] | length') == 3 &&
    $("$@" worker list --output json | jq '[.[] | select(.state == "Ready" or .state == "Busy")] | length') == 3 ]]
}

say "==> the packages"
for machine in "${machines[@]}"; do
  for user in me ana bob; do
    on "$machine" useradd --shell /bin/bash "$user"
    on "$machine" install -d -m 700 -o "$user" -g "$user" "/home/$user" "/home/$user/project"
  done
  echo 'me ALL=(ALL) NOPASSWD: ALL' > "$work/$machine/etc/sudoers.d/me"
  follow root "$machine" docs/start/install.md "Debian packages" 1 -e 's|\./|/srv/|g' -e 's/$/ --yes/' > "$work/install.log" 2>&1 ||
    die "the installation failed"
done

say "==> the tutorial, in a shared home"
in_background=(-e '/^sudo hodei-agent/s|$| > agent-$HOSTNAME.log 2>\&1 \&|')
defer on_failure tail --verbose "$work"/home/me/{node,agent}-{a,b,c}.log
follow me a $tutorial "1. Start the first node" 1
wait_for "the first node" grep -qx ready "$work/home/me/node-a.log"
follow me a $tutorial "2. Run a job" 1 "${in_background[@]}"
expect "the first job" "hello from a" "$(follow me a $tutorial "2. Run a job" 2)"
mapfile -t tokens < <(follow me a $tutorial "3. Add two machines" 1)
for machine in b c; do
  follow me $machine $tutorial "3. Add two machines" 2 -e "s/NODE_TOKEN/${tokens[0]}/; s/AGENT_TOKEN/${tokens[1]}/" "${in_background[@]}"
done
wait_for "three machines" is_complete by me
follow ana b $tutorial "4. Add a user" 2 -e "s/USER_TOKEN/$(follow me a $tutorial "4. Add a user" 1 | tail -n 1)/"
expect "Ana's tasks" 6 "$(follow ana b $tutorial "4. Add a user" 3 | grep -c 'ana on [abc]$')"
for machine in "${machines[@]}"; do close_terminals "$machine"; done
for machine in "${machines[@]}"; do follow me "$machine" $tutorial "6. Clean up" 1; done
expect "what is left in the homes" "" "$(find "$work/home" -mindepth 1 -name '*hodei*')"

say "==> a permanent cluster"
follow root a $units "A node" 2
wait_for "the first node" follow root a $units "A node" 3
for machine in b c; do follow root $machine $units "A node" 4 -e "s/FIRST/a/; s/TOKEN/$(token node)/"; done
for machine in "${machines[@]}"; do
  follow root "$machine" $units "An agent" 2 -e "s/=TOKEN/=$(token agent)\nHODEI_CAPACITY=4/"
done
wait_for "three machines" is_complete hodei
for user in ana bob; do
  follow $user b $units Users 2 -e "s/TOKEN/$(follow root a $units Users 1 -e "s/ana/$user/g" "${as_admin[@]}" | tail -n 1)/"
done

say "==> two users"
# hold USER MACHINE NAME: starts a job that leaves its owner's marker in several places and runs until /run/go exists. Prints its id.
hold() {
  by "$1" job submit --output quiet --name "$3" --constraint "hostname = $2" --env "MARKER=marker-of-$1" -- sh -ec '
    echo "$HODEI_JOB_ID" >> ~/starts
    for file in /tmp/result /var/tmp/result /dev/shm/result result ~/result; do echo "$MARKER" > "$file"; done
    echo "$(whoami) $$ $PWD $MARKER"
    until [ -e /run/go ]; do sleep 0.2; done
    cat /tmp/result /var/tmp/result /dev/shm/result result | uniq'
}
has_output() { [[ -n $(hodei job logs "$1") ]]; }
# inside USER SCRIPT [ARGUMENT…]: a job on machine a.
inside() { by "$1" job run --constraint "hostname = a" -- sh -c "$2" sh "${@:3}" 2> "$work/inside.log"; }

# is_refused USER ARGUMENT…: as a matter of rights.
is_refused() {
  local status=0
  by "$@" > "$work/refused.log" 2>&1 < /dev/null || status=$?
  expect "the exit code of: $*" 77 "$status"
}

# is_apart USER OTHER: the user can do nothing to the other's job, which runs on machine a.
is_apart() {
  local id=${train[$2]} account process directory files file shown
  read -r account process directory _ < <(by "$2" job logs train)
  expect "the account of the job of $2" "$2 $2" "$account $(on a ps -o user= -p "$process")"
  expect "the job that $1 calls train" "${train[$1]}" "$(by "$1" job get train --output json | jq -r .id)"
  shown=$(by "$1" job get "$id" --output json && by "$1" job list --output json)
  expect "what $1 reads of it" "" "$(grep "marker-of-$2" <<< "$shown")"
  is_refused "$1" job logs "$id"
  is_refused "$1" job cancel "$id"
  is_refused "$1" job exec "$id" -- true
  expect "a job of $1 as $2" "" "$(by "$1" job run --user "$2" -- whoami 2> /dev/null)"

  files=("$directory/result" "/home/$2/result" "/proc/$process/environ" "/proc/$process/root/tmp/result" /etc/hodei/agent.env
    /var/lib/hodei/agent/{journal,pki/key.pem} /var/lib/hodei/node/{pki/ca.key,pki/secrets.key,admin/key.pem})
  for file in "${files[@]}"; do on a test -e "$file" || die "there is no $file"; done
  expect "the files that a job of $1 can use" none \
    "$(inside "$1" 'for file; do if test -r "$file" || test -w "$file"; then echo "$file"; fi; done; echo none' "${files[@]}")"
  expect "the temporary files that it sees" none "$(inside "$1" 'ls /tmp/result /var/tmp/result /dev/shm/result; echo none')"
  expect "the users whose processes it sees" "$1" "$(inside "$1" 'ps -e -o user= | sort -u')"
  expect "the processes that it can signal" none "$(inside "$1" 'for id; do kill -0 "$id" && echo "$id"; done; echo none' \
    "$process" "$(main_pid a hodei-agent)" "$(main_pid a hodei-node)")"
}

declare -A train
for user in ana bob; do train[$user]=$(hold $user a train); done
for user in ana bob; do wait_for "the job of $user" has_output "${train[$user]}"; done
is_apart ana bob
is_apart bob ana
expect "the memory that a job may lock" "$(on a grep 'locked memory' "/proc/$(main_pid a hodei-agent)/limits")" \
  "$(inside ana 'grep "locked memory" /proc/self/limits')"
# Ana's job is the older one.
by ana job cancel train
wait_for "the end of Ana's job" has_state "${train[ana]}" Cancelled
expect "Bob's job" Running "$(job "${train[bob]}" .state)"

say "==> a machine loses /home"
held=("${train[bob]}" "$(hold bob b long)" "$(hold bob c long)")
for id in "${held[@]}"; do wait_for "a long job" has_output "$id"; done
on c umount --lazy /home
short=()
for _ in {1..12}; do
  short+=("$(by bob job submit --output quiet --working-directory /home/bob/project -- sh -c 'echo "$HODEI_JOB_ID" >> ../starts; sleep 3')")
  short+=("$(by bob job submit --output quiet -- sh -c 'echo "$HODEI_JOB_ID" >> ~/starts')")
done

say "==> another is updated"
on b sh -c 'dpkg --install /var/cache/apt/archives/libc6_*.deb /srv/hodei-agent_*.deb' > "$work/update.log" 2>&1 || die "the update failed"
wait_for "the new agent" on b sh -c 'test "/proc/$(systemctl show --property MainPID --value hodei-agent)/exe" -ef /usr/bin/hodei-agent'
keeper=$(main_pid b hodei-jobs) node=$(main_pid b hodei-node)
expect_in "what needrestart finds" hodei-jobs.service "$(on b needrestart -b -r l)"
on b needrestart -r a
[[ $(main_pid b hodei-node) != "$node" ]] || die "needrestart has not restarted the node"
on b systemctl restart hodei-agent
! on b systemctl restart hodei-jobs 2> /dev/null || die "the unit of the jobs can be restarted"
expect "the keeper of the jobs" "$keeper" "$(main_pid b hodei-jobs)"
wait_for "three machines" is_complete hodei

by bob job wait --timeout 3m "${short[@]}" > "$work/wait.log" || die "a short job has failed"
for machine in "${machines[@]}"; do on "$machine" touch /run/go; done
by bob job wait --timeout 3m "${held[@]}" > "$work/wait.log" || die "a long job has failed"
for id in "${held[@]}"; do
  expect "a long job's attempt and files" "1 marker-of-bob" "$(job "$id" .attempt) $(by bob job logs "$id" | tail -n +2)"
done
expect "the starts" "$(printf '%s\n' "${held[@]}" "${short[@]}" | sort)" "$(sort "$work/home/bob/starts")"
