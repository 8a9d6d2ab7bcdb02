#!/usr/bin/env bash
# Runs five MPI libraries by `srun` and `mpirun`, on three isolating workers in network namespaces, under private rights and without ssh.
# Needs root and micromamba, and takes about ten minutes.
#
# usage: [LIBRARIES='NAME…'] cluster-tests/system/slurm/mpi.sh [STEP…]     steps: see the last lines
# shellcheck disable=SC2016
. "$(dirname "$0")/../harness.sh"

need_root "for network namespaces and isolating workers"
need_all jq:jq mpirun.openmpi:openmpi-bin mpirun.mpich:mpich pgrep:procps :libopenmpi-dev :libmpich-dev :python3-mpi4py script:bsdutils
need_all :libpmix-dev pkg-config:pkg-config
need_programs
[[ $* != released ]] || need_release 6b38b67

# The first two libraries are Debian's. The others are from conda-forge, in a directory that isolated jobs can read.
read -ra libraries <<< "${LIBRARIES:-openmpi mpich openmpi5 mpich5 intel}"
declare -rA packages=([openmpi5]='openmpi=5' [mpich5]='mpich=5' [intel]='impi_rt=2021')
readonly conda=/var/cache/hodei-tests
for library in "${libraries[@]}"; do
  [[ ! -v packages[$library] ]] || (need_conda "$conda/$library/bin/mpirun" "$conda/$library" "${packages[$library]}")
done
isolate
use_home
unset_variables SLURM SBATCH_
chmod 755 "$work" "$HOME"

# The nodes are on a bridge, and each worker has a host name, a network and process ids of its own.
mount -t tmpfs none /run
ip link add lab type bridge
ip link set lab up
cp /etc/hosts "$work/hosts"
for number in 1 2 3; do
  ip address add "10.84.0.$number/24" dev lab
  ip netns add "n$number"
  ip link add "to$number" master lab up type veth peer eth0 netns "n$number"
  ip -n "n$number" address add "10.84.0.1$number/24" dev eth0
  ip -n "n$number" link set eth0 up
  ip -n "n$number" link set lo up
  echo "10.84.0.1$number n$number" >> "$work/hosts"
done
mount --bind "$work/hosts" /etc/hosts
for ssh in $(type -ap ssh rsh || true); do mount --bind /bin/false "$ssh"; done

servers=10.84.0.1:$port,10.84.0.2:$port,10.84.0.3:$port
start_lab_node() { start_ready "node$1" hodei-node "${@:2}" --data-dir "$HOME/node$1" --listen "10.84.0.$1:$port" --http off; }
start_lab_node 1 init
for number in 2 3; do start_lab_node "$number" join "10.84.0.1:$port" --token "$(token node)"; done
hodei user set "$(hodei user list --output quiet)" --account nobody > /dev/null

start_worker() {
  local launcher=(ip netns exec "n$1" unshare --uts --pid --fork --kill-child --mount-proc sh -c 'hostname "$0"; "$@" & wait' "n$1")
  start_agent "agent$1" --isolate --cpus 2 --capacity 2
  defer stop "agent$1" KILL
}
has_workers() { [[ $(hodei worker list --output quiet | wc -l) == 3 ]]; }
for number in 1 2; do start_worker "$number"; done
bin=${released:-$bin} start_worker 3
wait_for "the workers" has_workers

install -d -m 777 "$work/project"
cd "$work/project"
# compile LIBRARY PROGRAM
compile() {
  local arguments=("$repository/cluster-tests/system/slurm/mpi/$2.c" -o "$2-$1") link=("-L$conda/$1/lib" "-Wl,-rpath,$conda/$1/lib")
  case $1 in
    openmpi | mpich) "mpicc.$1" "${arguments[@]}" ;;
    # Intel's runtime has no headers, but it has the ABI of MPICH.
    intel) cc "${arguments[@]}" "-I/usr/include/$(cc -dumpmachine)/mpich" "${link[@]}" -l:libmpi.so.12 ;;
    *) cc "${arguments[@]}" "-I$conda/$1/include" "${link[@]}" -lmpi ;;
  esac
}
for library in openmpi mpich "${libraries[@]}"; do
  compile "$library" reduce
  compile "$library" fail
done
echo 'import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))' > wrapper.py
# The machines share a kernel, so UCX would take them for one, and use its memory.
export UCX_TLS=tcp,self FI_PROVIDER=tcp OMPI_MCA_mpi_yield_when_idle=1

sbatch() { hodei slurm sbatch --parsable -N 3 "$@"; }
has_lines() { [[ $(grep -c ' of ' "$2") == "$1" ]]; }
field() { hodei job get "$1" --output json | jq -r "$2"; }

mpirun_of() { if [[ -v packages[$1] ]]; then echo "env PATH=\$PATH:$conda/$1/bin $conda/$1/bin/mpirun"; else echo "mpirun.$1"; fi; }
# run SCRIPT: runs it with two cores on each machine. Its output is in `out`.
run() { sbatch --wait --time=2 --ntasks-per-node=2 -o out --wrap "$1" > /dev/null || die "$1: $(< out)"; }
ranks() { sed -n 's/ on n[0-9]:/:/p' out | sort; }
# world SIZE: what `ranks` prints for it.
world() { seq -f "%g of $1: $(($1 * ($1 - 1) / 2))" 0 $(($1 - 1)); }

test_mpirun() {
  local library
  for library in "${libraries[@]}"; do
    run "$(mpirun_of "$library") ./reduce-$library"
    expect "$library" "$(world 6)" "$(ranks)"
    expect "its hosts" "2 n1 2 n2 2 n3" "$(grep -o 'n[0-9]' out | sort | uniq -c | xargs)"
    expect "its owner" nobody "$(stat -c %U out)"
  done
}

test_srun() {
  local library
  for library in "${libraries[@]}"; do
    run "srun -n 4 --mpi=pmi2 /usr/bin/python3 wrapper.py ./reduce-$library"
    expect "$library, uneven and behind a wrapper" "$(world 4)" "$(ranks)"
    run "srun -n 5 -m cyclic sh -c './reduce-$library && ./reduce-$library'"
    expect "$library, cyclic and twice" "$(world 5 | sed p)" "$(ranks)"
  done
}

test_mpi4py() {
  run 'srun -n 3 /usr/bin/python3 -c "from mpi4py import MPI; print(MPI.COMM_WORLD.allgather(MPI.COMM_WORLD.rank))"'
  expect "mpi4py" 3 "$(grep -cxF '[0, 1, 2]' out)"
}

# expect_failure COMMAND MESSAGE EXIT_CODE: both are patterns.
expect_failure() {
  run "srun -n 3 $1; echo code \$?"
  expect_like "$1" "*srun: error: task 2 $2*--mpi=none*code $3" "$(< out)"
}

test_failures() {
  local library
  for library in "${libraries[@]}"; do
    expect_failure "./fail-$library abort" "has called MPI_Abort" 7
    expect_failure "./fail-$library kill" "has exited before MPI_Finalize" 137
    expect_failure "./fail-$library return" "has exited before MPI_Finalize" 1
    expect_failure "./fail-$library spawn" has '[1-9]*'
    expect_failure "sh -c '[ \$SLURM_PROCID = 2 ] || ./reduce-$library'" "has exited while other tasks wait" 1
    expect_failure "sh -c '[ \$SLURM_PROCID = 2 ] || sleep 1000; ./reduce-$library & ./reduce-$library'" "runs two" 1
  done
}

# A job's /dev/shm is private here, so the script looks at it. Task 0 kills its rank once that has joined the world.
test_shared_memory() {
  local library
  cat > crash.sh << 'END'
[ "$SLURM_PROCID" = 0 ] || exec "$1" never > /dev/null
"$1" never | { read -r line; ls /dev/shm; kill -KILL 0; }
END
  for library in "${libraries[@]}"; do
    [[ $library == openmpi* ]] || continue
    run "srun -N 1 -n 2 -w \$SLURMD_NODENAME sh crash.sh ./reduce-$library; echo left: \$(ls /dev/shm | grep _segment)"
    expect_like "the shared memory of $library after a crash" '*_segment*left:' "$(< out)"
  done
}

# register_then COMMAND: submits a job whose task registers the files in `registered`, and whose script then runs the command.
register_then() {
  rm -rf registered registered.out
  sbatch -o registered.out --wrap "mkdir -p registered/tree/sub; (cd registered; touch file tree/kept tree/sub/file)
    srun -n 1 env --ignore-signal=TERM ./register \$PWD/registered &
    until grep -q registered: registered.out; do sleep 0.1; done; $1"
}

expect_removed() {
  hodei job wait --timeout 2m "$2" &> /dev/null || true
  expect_in "the request" "registered: SUCCESS" "$(< registered.out)"
  expect "the files after $1" "tree tree/kept" "$(find registered -mindepth 1 -printf '%P\n' | sort | xargs)"
}

test_registered_files() {
  local job flags
  read -ra flags < <(pkg-config --cflags --libs pmix)
  cc "$repository/cluster-tests/system/slurm/mpi/register.c" -o register "${flags[@]}"

  expect_removed "a killed step" "$(register_then 'kill -KILL $!; while [ -e registered/file ]; do sleep 0.1; done')"
  expect_removed "the end of the script" "$(register_then true)"

  # The task ignores SIGTERM, so it lives until the end of the grace period.
  job=$(register_then wait)
  wait_for "the request" grep -q registered: registered.out
  expect "the file of a running step" registered/file "$(ls registered/file)"
  hodei slurm scancel "$job"
  expect_removed "a cancel" "$job"
}

test_independent() {
  local library
  run 'srun -n 2 --mpi=none ./reduce-mpich && SLURM_MPI_TYPE=none srun -n 2 ./reduce-mpich'
  expect "--mpi=none" 4 "$(grep -c '^0 of 1 ' out)"
  run 'srun --mpi=other true || srun -n 2 srun -n 1 --overlap --mpi=none sh -c "env | grep -c ^PMI; true"'
  expect_like "an unknown type, and steps inside a world" $'*--mpi=other: expected *\n0\n0' "$(< out)"

  for library in "${libraries[@]}"; do
    run "srun -n 1 sh -c './fail-$library abort; echo code \$?; ./reduce-$library & ./reduce-$library; wait'"
    expect_like "the programs of a single task with $library" '*code 7*0 of 1 *0 of 1 *' "$(< out)"
  done
}

# The other task exits at once. The shell outlives the world, and its programs fail instead of hanging.
test_terminal() {
  local library command
  for library in "${libraries[@]}"; do
    echo "[ \$SLURM_PROCID = 1 ] || ./reduce-$library || ./reduce-$library || echo survived" > shell.sh
    command="hodei-node --server $servers slurm srun -t 1 -n 2 --pty sh shell.sh"
    script --quiet --return --command "$command" /dev/null < /dev/null > screen || die "$library: $(< screen)"
    expect_in "the shell with $library" survived "$(< screen)"
    expect_in "the reason" "task 1 has exited" "$(< screen)"
  done
}

# The third worker has the agent of 0.6.0. Steps are launched from a new agent, which need not be that of the script.
test_released() {
  local library from_new_agent='srun -N 1 -n 1 -w n1 --overlap srun -N 3 -n 3 --overlap'
  for library in "${libraries[@]}"; do
    run "! $from_new_agent /usr/bin/python3 wrapper.py ./reduce-$library"
    expect "worlds of one with $library" "" "$(ranks)"
    expect_in "the advice" "use mpirun" "$(< out)"
    run "$(mpirun_of "$library") ./reduce-$library"
    expect "mpirun of $library" "$(world 6)" "$(ranks)"
  done
}

# A task shows its port and its id. The port answers the job's user, and no other.
test_port() {
  local job host address id ask='exec 3<> "/dev/tcp/${0/://}" && echo "cmd=initack pmiid=$1" >&3 && head -n 1 <&3'
  job=$(sbatch --wrap 'srun -n 1 sh -c "echo \$SLURMD_NODENAME \$PMI_PORT \$PMI_ID > port; while [ -e port ]; do sleep 0.2; done"')
  wait_for "the task" test -s port
  read -r host address id < port
  ask_as() { ip netns exec "$host" setpriv --reuid "$1" bash -c "$ask" "$address" "$id" 2> /dev/null || true; }
  expect "another user" "" "$(ask_as daemon)"
  expect "the job's user" cmd=initack "$(ask_as nobody)"
  rm port
  hodei job wait "$job" > /dev/null
}

# A job of another user, and a later job of the same user, try the commands and the socket of a running job.
test_strangers() {
  local job directory host stranger=$work/stranger
  job=$(sbatch -o held --wrap 'echo "$HODEI_SLURM_DIR $SLURMD_NODENAME" > where; until [ -e released ]; do sleep 0.2; done')
  wait_for "the job" test -s where
  read -r directory host < where
  hodei-node enroll "$servers" --token "$(hodei token create --role user --name eve --output quiet)" --identity "$stranger" > /dev/null
  install -m 755 "$bin/hodei-agent" "$work/project/agent"
  intrude() {
    hodei "$@" job run --constraint "hostname=$host" --working-directory "$PWD" --env "HODEI_SLURM_DIR=$directory" -- \
      bash -c 'exec -a srun ./agent touch intruded' 2>&1 < /dev/null || true
  }
  expect_in "another user" "Permission denied" "$(intrude --identity "$stranger")"
  expect_in "another job" "not one of its own" "$(intrude)"
  touch released
  hodei job wait "$job" > /dev/null
  [[ ! -e intruded ]] || die "a stranger has started a step"
}

# The daemons of mpirun are tasks of a step, which must outlast every node that relays it.
test_nodes() {
  local job number
  job=$(sbatch -o nodes.out --wrap 'mpirun.openmpi ./reduce-openmpi enough && srun echo after')
  wait_for "the ranks" has_lines 3 nodes.out
  for number in 1 2 3; do
    stop "node$number" KILL
    start_ready "node$number" hodei-node run --data-dir "$HOME/node$number"
  done
  touch enough
  hodei job wait --timeout 3m "$job" > /dev/null
  expect "the same round" "1 3" "$(field "${job}[0]" .attempt) $(grep -c after nodes.out)"
}

# feed_through_outage: prints a line, and another after all nodes were down for longer than `job run -i` would wait.
feed_through_outage() {
  local number
  echo before
  wait_for "the first line" grep -q before piped.out
  for number in 1 2 3; do stop "node$number" KILL; done
  sleep 35
  for number in 1 2 3; do start "node$number" hodei-node run --data-dir "$HOME/node$number"; done
  echo after
}

test_piped_input() {
  local client
  mkfifo input
  hodei slurm srun cat < input > piped.out 2> piped.err &
  client=$!
  feed_through_outage > input
  wait "$client" || die "srun has failed: $(< piped.err)"
  expect "the input" "before after" "$(xargs < piped.out)"
}

has_no_ranks() { ! pgrep -f '^\./reduce-|orted|hydra_pmi_proxy' > /dev/null; }

test_lost_worker() {
  local library job jobs=()
  for library in openmpi mpich; do
    jobs+=("$(sbatch --no-requeue -o "lost-$library.out" --wrap "mpirun.$library ./reduce-$library never")")
    wait_for "the ranks of $library" has_lines 3 "lost-$library.out"
  done
  stop agent3 KILL
  hodei job wait --timeout 4m "${jobs[@]}" &> /dev/null && die "a job has succeeded without its worker"
  for job in "${jobs[@]}"; do expect "the job" "Failed worker_lost" "$(field "$job" '"\(.state) \(.reason.kind)"')"; done
  wait_for "the end of every rank" has_no_ranks
}

if [[ $* == released ]]; then
  run_steps released
else
  run_steps mpirun srun mpi4py failures shared_memory registered_files independent terminal port strangers nodes piped_input lost_worker
fi
