#!/usr/bin/env bash
# Runs the commands of docs/run-jobs/interactive.md from a laptop, with real JupyterLab, Chromium and OpenSSH. Then it slows the laptop's
# link to 1 Mbit/s, and cuts it for a minute. Needs root, and takes about six minutes.
#
#   laptop ── wan ── three nodes ── worker (isolating)        each in a network namespace
#
# usage: cluster-tests/system/jobs/interactive.sh [STEP…]     steps: see the last line
# shellcheck disable=SC2016
. "$(dirname "$0")/../harness.sh"

need_root "for network namespaces and an isolating worker"
export CHROMIUM=${HODEI_CHROMIUM:-/usr/bin/chromium}
need_all jq:jq make:make curl:curl tc:iproute2 script:bsdutils ssh:openssh-client /usr/sbin/sshd:openssh-server "$CHROMIUM:chromium"
need_npm "$PWD/node/dashboard/page-tests"
need_programs
readonly page=$PWD/docs/run-jobs/interactive.md files=$PWD/cluster-tests/system/jobs/interactive venv=$target/interactive-test
# Jobs cannot read a Python in root's home.
PATH=/usr/bin:$PATH need_venv "$venv" "$files/requirements.txt"
isolate
use_home
chmod 755 "$work" "$HOME"
cd "$work"

# Jobs must be able to read Jupyter wherever the repository is.
mount -t tmpfs -o mode=755 none /run
mkdir /run/venv
mount --bind "$venv" /run/venv
cp -a "$venv/bin" /run/bin
sed -i "1s|^#!.*|#!/run/venv/bin/python|" /run/bin/jupyter*
mount --bind /run/bin /run/venv/bin

ip link add lab up type bridge
for number in 1 2 3; do ip address add "10.87.0.$number/24" dev lab; done
for name in laptop wan worker; do
  ip netns add "$name"
  ip -n "$name" link set lo up
done
ip -n wan link add wire up type bridge
ip link add to-worker master lab up type veth peer eth0 netns worker
ip link add to-wan master lab up type veth peer uplink netns wan
ip -n wan link add downlink type veth peer eth0 netns laptop
for link in uplink downlink; do ip -n wan link set "$link" master wire up; done
ip -n worker address add 10.87.0.11/24 dev eth0
ip -n laptop address add 10.87.0.21/24 dev eth0
for name in worker laptop; do ip -n "$name" link set eth0 up; done

servers=10.87.0.1:$port,10.87.0.2:$port,10.87.0.3:$port
start_lab_node() { start_ready "node$1" hodei-node "${@:2}" --data-dir "$HOME/node$1" --listen "10.87.0.$1:$port" --http off; }
start_lab_node 1 init
for number in 2 3; do start_lab_node "$number" join "10.87.0.1:$port" --token "$(token node)"; done
launcher=(ip netns exec worker env "PATH=/run/venv/bin:$PATH" unshare --uts sh -c 'hostname gpu1; exec "$@"' sh)
start_agent agent --isolate --cpus 16 --capacity 16
launcher=()

# on_laptop COMMAND…: runs it with the identity of the user ana.
on_laptop=(ip netns exec laptop env "HOME=$work/ana")
on_laptop() { "${on_laptop[@]}" timeout 400 "$@"; }
mkdir -p ana/.ssh bob
for name in ana bob; do
  HOME=$work/$name hodei-node enroll "$servers" --token "$(hodei token create --role user --name "$name" --output quiet)" &> enroll.log
done

# printed TEXT: the page's first command that contains the text. shown TEXT: the last line of its output there.
printed() {
  awk -v text="$1" '/^\$ / { inside = index($0, text) } !/^(\$ |    )/ { if (found) exit; inside = 0 }
    inside { found = 1; sub(/^\$ /, ""); print } END { exit !found }' "$page" || die "$page has no command with: $1"
}
shown() { awk -v text="$1" '/^\$ / && index($0, text) { inside = 1 } inside && /^```/ { print last; exit } { last = $0 }' "$page"; }
documented() { on_laptop bash -c "$(printed "$1")" 2>> commands.log; }
as_bob() { on_laptop env "HOME=$work/bob" bash -c "$(printed "$1")"; }
start_documented() { start "$1" "${on_laptop[@]}" bash -c "exec $(printed "$2")"; }

# start_terminal NAME COMMAND: runs it in a terminal. press NAME KEYS types into that.
start_terminal() {
  mkfifo "$1.keys"
  start "$1" "${on_laptop[@]}" bash -c 'exec script -qefc "$1" /dev/null <> "$0"' "$work/$1.keys" "stty rows 24 columns 120; $2"
}
press() { printf '%b' "$2" > "$1.keys"; }

has_said() { grep -aq -- "$2" "$work/$1.log"; }
field() { on_laptop hodei-node job get "$1" --output json | jq -r "$2"; }
is_running() { [[ $(field "$1" .state) == Running ]]; }
digest() { sha256sum | cut -d ' ' -f 1; }

test_shell() {
  start_terminal shell "$(printed 'job run -it')"
  wait_for "the prompt" has_said shell '\$ '
  press shell 'word=kept; echo answer=$((6 * 7))\r'
  wait_for "the shell's answer" has_said shell answer=42
  press shell '~d'
  finish shell
  expect "job exec" "$(field shell .id)" "$(documented 'job exec shell')"
  start_terminal attach "$(printed 'job attach')"
  wait_for "the old screen" has_said attach answer=42
  press attach 'echo "was $word"; exit\r'
  finish attach
  expect_in "the same shell" "was kept" "$(< attach.log)"

  expect "a pipe" "$(shown 'job run -i --')" "$(documented 'job run -i --')"
  start_documented kept --keep-on-failure
  wait_for "the failure" has_said kept "$(grep '^hodei: the command has failed' "$page")"
  expect "a kept job" inside "$(on_laptop hodei-node job exec tests -- echo inside)"
  on_laptop hodei-node job cancel tests > /dev/null
  finish kept || true
}

# http_status PORT [COMMAND…]: the status of Jupyter's API at this port of the laptop, or 000. The command goes in front of curl.
http_status() { on_laptop "${@:2}" curl -s -o /dev/null -w '%{http_code}' "http://localhost:$1/api" || true; }

test_jupyter() {
  local url output
  start_documented notebook 'job run --name notebook'
  wait_for "Jupyter's link" has_said notebook 'http://127.0.0.1:8888/lab?token='
  url=$(grep -om 1 'http://127.0.0.1:8888/lab?token=[0-9a-f]*' notebook.log)
  expect "Jupyter without forwarding" 000 "$(http_status 8888)"
  start_documented forward 'job forward notebook'
  wait_for "the listener" has_said forward 'Forwarding 127.0.0.1:8888 to port 8888 of job'
  output=$(on_laptop node "$files/notebook.js" "$url" 'import os; print(6 * 7, os.uname().nodename, os.getuid() > 0)')
  expect "the cell's output" "42 gpu1 True" "$output"
  expect "the same Unix user" 200 "$(http_status 8888)"
  expect "another Unix user" 000 "$(http_status 8888 setpriv --reuid nobody)"

  output=$(on_laptop env "HOME=$work/bob" hodei-node job forward "$(field notebook .id)" 0:8888 2>&1) && die "bob may forward"
  expect_in "another user of the cluster" "belongs to ana" "$output"
  on_laptop hodei-node job submit --name neighbour -- sleep 600 > /dev/null
  wait_for "another job" is_running neighbour
  output=$(on_laptop hodei-node job forward --stdio neighbour 8888 2>&1 < /dev/null) && die "a job has lent another's port"
  expect_in "the port of another job" "does not listen on port 8888" "$output"
  wait_for "the audit log" is_audited 'on gpu1: port 8888'

  start second-notebook as_bob 'job run --name notebook'
  wait_for "another user's Jupyter on the same worker" has_said second-notebook 'http://127.0.0.1:8888/lab?token='
  HOME=$work/bob hodei-node job cancel notebook > /dev/null
  finish second-notebook || true

  hodei worker drain gpu1 --requeue &>> commands.log
  hodei worker undrain gpu1 > /dev/null
  wait_for "Jupyter after a drain" is_forwarded
  expect_in "the notebook after a drain" Untitled.ipynb "$(on_laptop hodei-node job exec notebook -- ls notebooks)"

  on_laptop hodei-node job cancel notebook neighbour > /dev/null
  finish forward
  expect_in "the end of the job" "the job has ended" "$(< forward.log)"
  finish notebook || true
  documented 'job download notebook' > /dev/null
  expect_in "the saved notebook" '"cells"' "$(cat saved-*/notebooks/Untitled.ipynb)"
}
is_forwarded() { [[ $(http_status 8888) == 200 ]]; }
is_audited() { [[ $(hodei audit --output json) == *"$1"* ]]; }

# ssh finds its files through the password database, not through HOME.
readonly ssh_files=(-F "$work/ana/.ssh/config" -i "$work/ana/.ssh/id_ed25519")
start_devbox() {
  [[ ! -f ana/.ssh/config ]] || return 0
  ssh-keygen -q -t ed25519 -N '' -f ana/.ssh/id_ed25519
  documented 'job submit --name devbox' > /dev/null
  wait_for sshd is_logged devbox 'Server listening'
  expect "the job's user" "$(shown whoami)" "$(documented whoami)"
  sed -n '/^Host devbox/,/^```/p' "$page" | sed '$d' > ana/.ssh/config
}
# is_logged JOB TEXT [USER]
is_logged() { [[ $(on_laptop env "HOME=$work/${3:-ana}" hodei-node job logs "$1" 2>&1) == *"$2"* ]]; }

test_ssh() {
  local command
  start_devbox
  cp -r ana/.ssh bob
  as_bob 'job submit --name devbox' > /dev/null
  wait_for "another user's sshd on the same worker" is_logged devbox 'Server listening' bob
  HOME=$work/bob hodei-node job cancel devbox > /dev/null

  read -ra command <<< "$(printed 'ssh devbox')"
  expect ssh "$(shown 'ssh devbox')" "$(on_laptop ssh "${ssh_files[@]}" "${command[@]:1}")"
  head -c 50M /dev/urandom > large
  on_laptop scp "${ssh_files[@]}" large devbox:large
  expect "scp, and back by ssh" "$(digest < large)" "$(on_laptop ssh "${ssh_files[@]}" devbox cat large | digest)"
}

# shape QDISC…: in the middle of the link, so that neither end's kernel sees a packet being dropped.
shape() { for link in uplink downlink; do tc -n wan qdisc replace dev "$link" root "$@"; done; }
slow_down() { shape tbf rate 1mbit burst 16k latency 400ms; }

# make_data NAME SIZE: a job that has ended with random bytes as its output file and on stdout.
make_data() {
  local script='head -c "$0" /dev/urandom | tee data'
  on_laptop hodei-node job run --name "$1" --output-file data -- sh -c "$script" "$2" > "$1.data" 2>> commands.log
}

test_slow() {
  local wanted
  start_devbox
  make_data slow 2M
  wanted=$(digest < slow.data)
  slow_down
  # One direction is full while the other is, so acknowledgements are late, too.
  start upload on_laptop hodei-node job run --input-file slow.data -- sha256sum slow.data
  expect "logs -f" "$wanted" "$(on_laptop hodei-node job logs -f slow 2> slow-logs.log | digest)"
  expect "what logs -f says" "" "$(< slow-logs.log)"
  finish upload
  expect_in "an upload" "$wanted" "$(< upload.log)"
  start download on_laptop hodei-node job download slow --to slow
  expect "run -i" "$wanted  -" "$(on_laptop hodei-node job run -i -- sha256sum < slow.data 2>> commands.log)"
  finish download
  expect "a download" "$wanted" "$(digest < slow/data)"
  expect exec "$wanted" "$(on_laptop hodei-node job exec -i devbox -- cat < slow.data | digest)"
  expect ssh "$wanted" "$(on_laptop ssh "${ssh_files[@]}" devbox cat < slow.data | digest)"
  shape pfifo
}

test_gap() {
  local name script='echo begun; sleep 30; echo whole'
  start_devbox
  make_data gap 3M
  slow_down
  start gap-forward "${on_laptop[@]}" hodei-node job forward devbox 2222
  start_terminal gap-shell 'hodei-node job run -it -- sh'
  wait_for "the prompt" has_said gap-shell '\$ '
  wait_for "the listener" has_said gap-forward Forwarding
  local by_port=(ssh "${ssh_files[@]}" -o ProxyCommand=none -o HostName=127.0.0.1 -p 2222 devbox)
  start gap-exec on_laptop hodei-node job exec devbox -- sh -c "$script"
  start gap-stdio on_laptop ssh "${ssh_files[@]}" devbox "$script"
  start gap-port on_laptop "${by_port[@]}" "$script"
  start gap-run on_laptop hodei-node job run --name gap-run -- sh -c "$script"
  start gap-pipe on_laptop bash -c "($script) | hodei-node job run -i -- cat"
  for name in exec stdio port run pipe; do wait_for "$name" has_said "gap-$name" begun; done
  start gap-logs on_laptop hodei-node job logs -f gap-run
  start gap-wait on_laptop hodei-node job wait gap-run
  start gap-download on_laptop hodei-node job download gap --to gap
  start gap-upload on_laptop hodei-node job run --input-file gap.data -- sha256sum gap.data
  wait_for "logs -f" has_said gap-logs begun
  wait_for "the transfers" are_both_directions_busy

  shape pfifo limit 0
  press gap-shell 'echo who""le; exit\r'
  start gap-new-connection on_laptop "${by_port[@]}" echo whole
  sleep 60
  shape pfifo limit 1000
  for name in exec stdio port run pipe logs shell new-connection; do
    finish "gap-$name" || die "$name has not outlasted the gap"
    expect_in "$name" whole "$(< "gap-$name.log")"
  done
  for name in wait download upload; do finish "gap-$name" || die "$name has not outlasted the gap"; done
  expect "the download" "$(digest < gap.data)" "$(digest < gap/data)"
  expect_in "the upload" "$(digest < gap.data)" "$(< gap-upload.log)"
}
are_both_directions_busy() { tc -n wan -s -j qdisc | jq -e '[.[] | select(.kind == "tbf" and .bytes > 600000)] | length == 2'; }

run_steps shell jupyter ssh slow gap
