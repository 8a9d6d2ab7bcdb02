#!/usr/bin/env bash
# Runs Open MPI and MPICH by `sbatch -N 3`, on three isolating workers in network namespaces, under private rights and without ssh.
# Needs root, and takes about four minutes, because a lost worker's lease has to expire.
#
# usage: cluster-tests/system/slurm/mpi.sh [STEP…]     steps: see the last line
# shellcheck disable=SC2016
. "$(dirname "$0")/../harness.sh"

need_root "for network namespaces and isolating workers"
need_all jq:jq mpirun.openmpi:openmpi-bin mpirun.mpich:mpich pgrep:procps :libopenmpi-dev :libmpich-dev
need_programs
isolate
use_home
unset_variables SLURM SBATCH_
chmod 755 "$work" "$HOME"
readonly libraries=(openmpi mpich)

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
hodei cluster set --rights private &> /dev/null
hodei user set "$(hodei user list --output quiet)" --account nobody > /dev/null

start_worker() {
  local launcher=(ip netns exec "n$1" unshare --uts --pid --fork --kill-child --mount-proc sh -c 'hostname "$0"; "$@" & wait' "n$1")
  start_agent "agent$1" --isolate --cpus 2 --capacity 2
  defer stop "agent$1" KILL
}
has_workers() { [[ $(hodei worker list --output quiet | wc -l) == 3 ]]; }
for number in 1 2 3; do start_worker "$number"; done
wait_for "the workers" has_workers

install -d -m 777 "$work/project"
cd "$work/project"
for library in "${libraries[@]}"; do "mpicc.$library" "$repository/cluster-tests/system/slurm/mpi/reduce.c" -o "reduce-$library"; done
# The machines share a kernel, so UCX would take them for one, and use its memory.
export UCX_TLS=tcp,self OMPI_MCA_mpi_yield_when_idle=1

sbatch() { hodei slurm sbatch --parsable -N 3 "$@"; }
has_lines() { [[ $(grep -c ' of ' "$2") == "$1" ]]; }
field() { hodei job get "$1" --output json | jq -r "$2"; }

test_reduce() {
  local library
  for library in "${libraries[@]}"; do
    sbatch --wait --time=3 --ntasks-per-node=2 -o "$library.out" --wrap "mpirun.$library ./reduce-$library" > /dev/null ||
      die "$library: $(< "$library.out")"
    expect "$library" "$(for rank in {0..5}; do echo "$rank of 6: 15"; done)" "$(sed 's/ on n.//' "$library.out" | sort)"
    expect "its hosts" "2 n1 2 n2 2 n3" "$(grep -o 'n[0-9]' "$library.out" | sort | uniq -c | xargs)"
    expect "its owner" nobody "$(stat -c %U "$library.out")"
  done
  ! sbatch --wait -o refused --wrap 'srun ./reduce-openmpi; true' &> /dev/null || die "srun has started MPI ranks without PMI"
  expect_in "the advice" 'use `mpirun -n 3 ./reduce-openmpi`' "$(< refused)"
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

has_no_ranks() { ! pgrep -f '^\./reduce-|orted|hydra_pmi_proxy' > /dev/null; }

test_lost_worker() {
  local library job jobs=()
  for library in "${libraries[@]}"; do
    jobs+=("$(sbatch --no-requeue -o "lost-$library.out" --wrap "mpirun.$library ./reduce-$library never")")
    wait_for "the ranks of $library" has_lines 3 "lost-$library.out"
  done
  stop agent3 KILL
  hodei job wait --timeout 4m "${jobs[@]}" &> /dev/null && die "a job has succeeded without its worker"
  for job in "${jobs[@]}"; do expect "the job" "Failed worker_lost" "$(field "$job" '"\(.state) \(.reason.kind)"')"; done
  wait_for "the end of every rank" has_no_ranks
}

run_steps reduce strangers nodes lost_worker
