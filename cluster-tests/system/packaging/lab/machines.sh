# shellcheck shell=bash disable=SC2154
# The machines of cluster-tests/system/packaging/lab.sh: Debian systems with systemd as process 1, under systemd-nspawn. They have a bridge of
# their own and share /home. The host needs no systemd: each machine gets a cgroup below the suite's, and sees only version 2.

readonly machines=(a b c)
declare -A init_pid=()

# Sets $cgroups to a new cgroup that is removed at the exit. Call it before `isolate`.
make_cgroups() {
  cgroup_mount=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET) || die "needs cgroup version 2"
  cgroups=$cgroup_mount$(sed -n 's/^0:://p' /proc/self/cgroup)/lab-${work##*.}
  mkdir -p "$cgroups"
  defer find "$cgroups" -depth -type d -delete
}

# Creates the network and starts the machines whose file systems are $work/NAME. Call it after `isolate`.
start_machines() {
  local machine number=0
  mount -t tmpfs none /run
  ip link add lan up type bridge
  for machine in "${machines[@]}"; do
    ip netns add "$machine"
    ip link add "to-$machine" master lan up type veth peer name eth0 netns "$machine"
    ip -n "$machine" address add "10.0.0.$((++number))/24" dev eth0
    ip -n "$machine" link set lo up
    ip -n "$machine" link set eth0 up
    ip -n "$machine" route add default dev eth0
    echo "$machine" > "$work/$machine/etc/hostname"
    printf '127.0.0.1 localhost\n10.0.0.1 a\n10.0.0.2 b\n10.0.0.3 c\n' > "$work/$machine/etc/hosts"
    printf '%032d\n' "$number" > "$work/$machine/etc/machine-id"
    start "machine-$machine" boot "$machine"
    defer on_failure journalctl --directory "$work/$machine/var/log/journal" --no-pager --lines 20 --unit 'hodei-*'
  done
  for machine in "${machines[@]}"; do
    wait_for "systemd on $machine" has_init_or_exited "$machine"
    ! has_exited "machine-$machine" || die "$machine does not boot"
    init_pid[$machine]=$(head -n 1 "$cgroups/$machine/payload/init.scope/cgroup.procs")
    wait_for "the boot of $machine" on "$machine" systemctl is-active multi-user.target
  done
}

has_init_or_exited() { grep -q . "$cgroups/$1/payload/init.scope/cgroup.procs" || has_exited "machine-$1"; }
enter_cgroup() { mkdir -p "$cgroups/$1" && echo "$BASHPID" > "$cgroups/$1/cgroup.procs"; }

boot() {
  enter_cgroup "$1"
  exec unshare --mount sh -c 'mount --bind "$0" /sys/fs/cgroup && exec "$@"' "$cgroup_mount" \
    systemd-nspawn --boot --directory "$work/$1" --register no --keep-unit --link-journal no --resolv-conf off --console passive \
    --network-namespace-path "/run/netns/$1" --bind "$work/home:/home" --bind-ro "$work/packages:/srv"
}

# on MACHINE COMMAND…: as root.
on() (
  enter_cgroup "$1/payload/terminal"
  exec nsenter --all --target "${init_pid[$1]}" env -i HOME=/root PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive "${@:2}"
)

# as USER MACHINE COMMAND…: in the user's login shell.
as() {
  local command=("${@:3}")
  on "$2" runuser --login "$1" --command "${command[*]@Q}"
}

# Kills what `on` and `as` have left running on this machine.
close_terminals() {
  echo 1 > "$cgroups/$1/payload/terminal/cgroup.kill"
  wait_for "the end of the terminals on $1" grep -qx 'populated 0' "$cgroups/$1/payload/terminal/cgroup.events"
}
