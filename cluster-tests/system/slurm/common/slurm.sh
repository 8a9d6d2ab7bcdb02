# shellcheck shell=bash
# A Slurm cluster of one machine, in a directory and on loopback. Source it after scripts/lib.sh, as root:
#
#   slurm_start /tmp/slurm 26000              # uses this port and the next two; exports SLURM_CONF
#   slurm_start /tmp/slurm 26000 accounting   # the same with slurmdbd and MariaDB: sacct and limits work
#   slurm_start /tmp/slurm 26000 gpus         # the same with two fake GPUs of the type a100, and job ids of seven digits
#   slurm_start /tmp/slurm 26000 machines     # the same with the nodes n1 to n3 in the partition `three`, on three more ports
#   slurm_start /tmp/slurm 26000 gpu-machines # the same with two sockets and four fake GPUs on each of these three nodes
#   slurm_stop
#
# The machine claims 16 CPUs and 64 GiB. The partition `main` has no time limit, and `short` has one of five minutes.
# SLURM_MIN_JOB_AGE is the number of seconds for which squeue shows an ended job. SLURM_FIRST_JOB_ID is the first job's id.

slurm_install() {
  need_all munged:munge slurmctld:slurmctld slurmd:slurmd sbatch:slurm-client slurmdbd:slurmdbd mariadbd:mariadb-server
}

# slurm_daemon NAME ARGUMENT…, slurm_kill NAME
slurm_daemon() {
  setsid "$@" >> "$slurm_dir/$1.log" 2>&1 < /dev/null &
  echo $! > "$slurm_dir/$1.started"
}
slurm_kill() {
  local pid
  pid=$(cat "$slurm_dir/$1.started" 2> /dev/null) || return 0
  rm "$slurm_dir/$1.started"
  kill "$pid" 2> /dev/null || return 0
  timeout 20 tail --pid "$pid" --sleep-interval 0.1 --follow /dev/null || kill -KILL "$pid"
}

slurm_until() {
  local deadline=$((SECONDS + 120))
  until "$@" > /dev/null 2>&1; do
    ((SECONDS < deadline)) || die "Slurm: timed out waiting for \`$*\`; see $slurm_dir/*.log"
    sleep 0.3
  done
}
slurm_is_idle() { [[ $(sinfo --noheader --partition main --format %t) == idle ]]; }
slurm_is_empty() {
  local jobs
  jobs=$(squeue --noheader) && [[ -z $jobs ]]
}

slurm_start() {
  slurm_dir=$1
  local port=$2 host gres=
  host=$(hostname -s)
  # Slurm's daemons listen either on all addresses or on that of the host name.
  [[ $(getent ahostsv4 "$(hostname)") == 127.* ]] || die "the host name must resolve to a loopback address"
  install -d -m 755 "$slurm_dir" "$slurm_dir"/{state,spool,tmp}
  chmod 1777 "$slurm_dir/tmp"
  export SLURM_CONF=$slurm_dir/slurm.conf
  (umask 077 && head -c 128 /dev/urandom > "$slurm_dir/munge.key")
  slurm_daemon munged --foreground --force --socket "$slurm_dir/munge" --key-file "$slurm_dir/munge.key" \
    --pid-file "$slurm_dir/munged.pid" --seed-file "$slurm_dir/munge.seed"
  slurm_until munge --no-input --socket "$slurm_dir/munge"
  if [[ ${3:-} == gpus ]]; then
    gres=Gres=gpu:a100:2
    mknod "$slurm_dir/gpu0" c 1 3
    mknod "$slurm_dir/gpu1" c 1 5
    echo "Name=gpu Type=a100 File=$slurm_dir/gpu[0-1]" > "$slurm_dir/gres.conf"
  fi
  cat > "$SLURM_CONF" << END
ClusterName=test
${gres:+FirstJobId=1000000}
${gres:+GresTypes=gpu}
${SLURM_FIRST_JOB_ID:+FirstJobId=$SLURM_FIRST_JOB_ID}
SlurmctldHost=$host
SlurmctldPort=$port
SlurmdPort=$((port + 1))
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
AuthInfo=socket=$slurm_dir/munge
StateSaveLocation=$slurm_dir/state
SlurmdSpoolDir=$slurm_dir/spool
SlurmctldPidFile=$slurm_dir/slurmctld.pid
SlurmdPidFile=$slurm_dir/slurmd.pid
SlurmdLogFile=$slurm_dir/steps.log
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
MessageTimeout=5
MinJobAge=${SLURM_MIN_JOB_AGE:-300}
ReturnToService=2
NodeName=$host CPUs=16 RealMemory=65536 $gres
PartitionName=main Nodes=ALL Default=YES
PartitionName=short Nodes=ALL MaxTime=5
END
  [[ ${3:-} != accounting ]] || slurm_start_accounting $((port + 2))
  [[ ${3:-} != machines ]] || slurm_add_machines $((port + 3))
  [[ ${3:-} != gpu-machines ]] || slurm_add_gpu_machines $((port + 3))
  slurm_daemon slurmctld -D
  slurm_daemon slurmd -D -N "$host"
  slurm_until slurm_is_idle
}

slurm_add_gpu_machines() {
  local number
  for number in 0 1 2 3; do mknod "$slurm_dir/gpu$number" c 1 3; done
  echo "NodeName=n[1-3] Name=gpu File=$slurm_dir/gpu[0-3]" > "$slurm_dir/gres.conf"
  echo GresTypes=gpu >> "$SLURM_CONF"
  slurm_add_machines "$1" "Gres=gpu:4 Sockets=2 CoresPerSocket=8 ThreadsPerCore=1"
}

# slurm_add_machines FIRST_PORT [NODE_SETTING]
slurm_add_machines() {
  local number
  sed -i -E 's/^(SlurmdSpoolDir|SlurmdPidFile)=.*/&-%n/' "$SLURM_CONF"
  cat >> "$SLURM_CONF" << END
FirstJobId=1000000
NodeName=n[1-3] NodeHostname=$(hostname -s) Port=[$1-$(($1 + 2))] CPUs=16 RealMemory=65536 ${2:-}
PartitionName=three Nodes=n[1-3]
END
  for number in 1 2 3; do
    setsid slurmd -D -N "n$number" >> "$slurm_dir/n$number.log" 2>&1 < /dev/null &
    echo $! > "$slurm_dir/n$number.started"
  done
}

slurm_start_accounting() {
  local database=(--no-defaults --user=root --datadir="$slurm_dir/database" --innodb-log-file-size=8M)
  mariadb-install-db "${database[@]}" --skip-test-db > "$slurm_dir/mariadbd.log" 2>&1
  slurm_daemon mariadbd "${database[@]}" --skip-networking --socket="$slurm_dir/database.socket"
  slurm_until mariadb-admin --no-defaults --socket="$slurm_dir/database.socket" ping
  install -m 600 /dev/stdin "$slurm_dir/slurmdbd.conf" << END
DbdHost=$(hostname -s)
DbdPort=$1
CommunicationParameters=NoInAddrAny
AuthInfo=socket=$slurm_dir/munge
PidFile=$slurm_dir/slurmdbd.pid
StorageType=accounting_storage/mysql
StorageHost=localhost
StorageUser=root
END
  cat >> "$SLURM_CONF" << END
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=$(hostname -s)
AccountingStoragePort=$1
AccountingStoragePass=$slurm_dir/munge
AccountingStorageEnforce=limits,qos
END
  MYSQL_UNIX_PORT=$slurm_dir/database.socket slurm_daemon slurmdbd -D
  slurm_until sacctmgr --immediate add cluster test
  sacctmgr --immediate add account users > /dev/null
  sacctmgr --immediate add user nobody account=users > /dev/null
}

# Without cgroups, Slurm loses a process whose parent has exited.
slurm_kill_orphans() {
  grep -lszxF "SLURM_CONF=$slurm_dir/slurm.conf" /proc/[0-9]*/environ | xargs -r grep -lsz '^SLURM_TASK_PID=' | cut -d / -f 3 |
    xargs -r kill -KILL 2> /dev/null || true
}

slurm_stop() {
  [[ -n ${slurm_dir:-} ]] || return 0
  if [[ -e $slurm_dir/slurmd.started ]]; then
    [[ -e $slurm_dir/slurmctld.started ]] || slurm_daemon slurmctld -D
    (slurm_until eval 'squeue --noheader --format %A | xargs -r scancel; slurm_is_empty') || true
  fi
  for name in n1 n2 n3 slurmd slurmctld slurmdbd mariadbd munged; do slurm_kill "$name"; done
  slurm_kill_orphans
  slurm_dir=
}
