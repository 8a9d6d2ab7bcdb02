#!/usr/bin/env bash
# Runs the commands of the emergency pages and of docs/operate/cluster.md as they are printed, on the layout of deploy/systemd: its
# user, its paths and the command of its unit. Everything happens in mount, network and process namespaces of its own.
. "$(dirname "$0")/../harness.sh"

need_root "to create the user and the paths of the systemd unit"
need_programs
isolate

readonly unit=$PWD/deploy/systemd/hodei-node.service
# The program and the pages stay readable wherever the repository is.
mount -t tmpfs none /run
mkdir /run/bin /run/work /run/etc /run/overlay
cp "$bin/hodei-node" /run/bin/
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/overlay none /etc
mount -t tmpfs none /var/lib
mount -t tmpfs none /var/log
install -d -m 777 /run/backup
cp /etc/hosts /run/hosts
echo '127.0.0.1 a' >> /run/hosts
mount --bind /run/hosts /etc/hosts
work=/run/work PATH=/run/bin:$PATH:/usr/sbin
cd "$work"
use_home

# Does what systemd would do with the unit.
systemctl() {
  case $1 in
    start | enable)
      local command
      read -ra command <<< "$(sed -n 's|^ExecStart=/usr/bin/||p' "$unit")"
      start_ready node setpriv --reuid hodei --regid hodei --clear-groups "${command[@]}"
      ;;
    stop) kill "${pid[node]}" && finish node ;;
  esac
}

# printed PAGE TEXT: the first block, or else the first span of code, that contains the text.
printed() {
  local code
  # shellcheck disable=SC2016 # the backticks are Markdown
  code=$(awk -v text="$2" '/^ *```/ { if (inside && index(block, text)) { printf "%s", block; exit } inside = !inside; block = ""; next }
    { block = block $0 "\n" }' "$repository/$1")
  # shellcheck disable=SC2016
  [[ -n $code ]] || code=$(grep -o '`[^`]*`' "$repository/$1" | grep -F -m 1 -- "$2" | tr -d '`')
  [[ -n $code ]] || die "$1 has no command with: $2"
  printf '%s\n' "$code"
}

follow() { eval "$(printed "$@")"; }

# These only show what would be lost, and say so with exit code 2.
preview() {
  (follow "$@") > /run/said 2>&1 && die "$1: the command did not ask for confirmation"
  expect_in "$1" --accept-data-loss "$(cat /run/said)"
}

eval "$(printed deploy/systemd/README.md useradd | grep -v 'target/release\|/etc/systemd')"
recipient=$(hodei-node backup keygen operator.key 2> /dev/null)
printf 'advertise = "a:50051"\n[backup]\nto = "file:///run/backup"\nrecipients = ["%s"]\n' "$recipient" >> /etc/hodei/node.toml
follow deploy/systemd/README.md 'init --prepare-only'
follow deploy/systemd/README.md 'export HODEI_SERVER'
job=$(hodei-node job submit -o quiet -- true)

say "a locked-out administrator"
cp -r "$HODEI_IDENTITY" DIR
(
  unset HODEI_SERVER HODEI_IDENTITY
  follow docs/share/users.md 'renew --identity'
  follow docs/share/users.md 'token create --role admin --data-dir' > /dev/null
)

say "a lost majority"
hodei-node join a:50051 --token "$(hodei-node token create --role node -o quiet)" --prepare-only --data-dir /run/lost --listen a:50052
follow docs/operate/lost-majority.md 'systemctl stop'
preview docs/operate/lost-majority.md 'hodei-node recover'
follow docs/operate/lost-majority.md '--accept-data-loss'
hodei-node job get "$job" > /dev/null

say "a rehearsal"
hodei-node backup now > /dev/null
eval "$(printed docs/operate/backups.md --as-copy | sed 's|/tmp/copy|/run/copy|; $s|$| > copy.log 2>\&1 \&|')"
copy=(hodei-node --server 127.0.0.1:50061 --identity /run/copy/admin)
wait_for "the copy" "${copy[@]}" job get "$job"
! "${copy[@]}" backup now 2> /dev/null || die "the copy makes backups"
! hodei-node --server 127.0.0.1:50061 --request-timeout 2s job list 2> /dev/null || die "the copy accepts an identity of the original"
kill $!

say "all nodes are lost"
systemctl stop hodei-node
rm -r /var/lib/hodei/node /run/backup/*/alive
unset HODEI_SERVER HODEI_IDENTITY
preview docs/operate/backups.md 'install -m 400'
follow docs/operate/backups.md 'rm /run/operator.key'
follow docs/operate/backups.md 'systemctl start'
expect_in "the findings" held_since_restore "$(hodei-node doctor -o quiet || true)"
follow docs/operate/backups.md 'job release --restored '

say "a reinstalled machine, and a new one"
# other NAME PORT: a further node, with the settings of the first.
other() {
  install -d -o hodei -g hodei "/run/$1"
  start_ready "$1" setpriv --reuid hodei --regid hodei --clear-groups hodei-node join a:50051 --config /etc/hodei/node.toml \
    --token "$(hodei-node token create --role node -o quiet)" --data-dir "/run/$1/node" --listen "a:$2" --advertise "a:$2" --http off
}
await_doctor() { timeout 120 bash -c "$(printed docs/operate/cluster.md 'until hodei-node doctor')" > /run/said || die "$(tail /run/said)"; }
other b 50052
other c 50053
follow docs/operate/cluster.md 'cp -r'
export HODEI_SERVER=a:50051,a:50052,a:50053
await_doctor
follow docs/operate/cluster.md 'role node --output'
eval "$(printed docs/operate/cluster.md 'rm -r' | sed 's/b:50051/a:50052/')"
await_doctor
members() { hodei-node cluster members -o quiet | xargs; }
read -r old _ <<< "$(members)"
other d 50054
eval "$(printed docs/operate/cluster.md 'remove OLD_ID' | sed "s/OLD_ID/$old/")"
await_doctor
expect "the number of members" 3 "$(members | wc -w)"
hodei-node job get "$job" > /dev/null

say "a share that is not mounted"
hodei-node backup now > /dev/null
mount -t tmpfs none /run/backup
! hodei-node backup now 2> /run/said && grep -q mounted /run/said || die "a backup went to the bare mount point"
say "the emergency pages work as printed"
