#!/usr/bin/env bash
# Runs the commands of the emergency pages as they are printed, on the layout of deploy/systemd: its user, its paths and the
# command of its unit. Everything happens in mount, network and process namespaces of its own. Needs root.
#
# usage: HODEI_BIN_DIR=target/debug cluster-tests/system/runbook.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

if [[ $(id -u) != 0 ]] || ! unshare --mount --net true 2> /dev/null; then
  say "skipped: the layout of systemd needs root and namespaces"
  exit 0
fi
if [[ $$ != 1 ]]; then
  exec unshare --mount --net --pid --fork --kill-child --mount-proc "$PWD/cluster-tests/system/runbook.sh"
fi

readonly repository=$PWD unit=$PWD/deploy/systemd/hodei-node.service
program=$(realpath "${HODEI_BIN_DIR:-target/release}/hodei-node")
ip link set lo up
# The program and the pages stay readable wherever the repository is.
mount -t tmpfs none /run
mkdir /run/bin /run/work /run/etc /run/overlay
cp "$program" /run/bin/
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/overlay none /etc
mount -t tmpfs none /var/lib
mount -t tmpfs none /var/log
install -d -m 777 /run/backup
cp /etc/hosts /run/hosts
echo '127.0.0.1 a' >> /run/hosts
mount --bind /run/hosts /etc/hosts
cd /run/work
export PATH=/run/bin:$PATH:/usr/sbin HOME=/run/work
for variable in $(compgen -v HODEI_); do unset "$variable"; done

# Does what systemd would do with the unit.
systemctl() {
  case $1 in
    start | enable)
      local command
      read -ra command <<< "$(sed -n 's|^ExecStart=/usr/bin/||p' "$unit")"
      setpriv --reuid hodei --regid hodei --clear-groups "${command[@]}" > /run/out 2>> /run/log &
      node=$!
      eventually grep -qx ready /run/out
      ;;
    stop) kill "$node" && wait "$node" && : > /run/out ;;
  esac
}

eventually() {
  local deadline=$((SECONDS + 60))
  until "$@" > /dev/null 2>&1; do
    ((SECONDS < deadline)) || die "timed out: $*; $(tail -n 5 /run/log)"
    sleep 0.2
  done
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
  grep -q -- --accept-data-loss /run/said || die "$1: $(cat /run/said)"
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
  follow docs/identity.md 'renew --identity'
  follow docs/identity.md 'token create --role admin --data-dir' > /dev/null
)

say "a lost majority"
hodei-node join a:50051 --token "$(hodei-node token create --role node -o quiet)" --prepare-only --data-dir /run/lost --listen a:50052
follow docs/lost-majority.md 'systemctl stop'
preview docs/lost-majority.md 'hodei-node recover'
follow docs/lost-majority.md '--accept-data-loss'
hodei-node job get "$job" > /dev/null

say "a rehearsal"
hodei-node backup now > /dev/null
eval "$(printed docs/restore.md --as-copy | sed 's|/tmp/copy|/run/copy|; $s|$| > /run/copy.out 2>> /run/log \&|')"
copy=(hodei-node --server 127.0.0.1:50061 --identity /run/copy/admin)
eventually "${copy[@]}" job get "$job"
! "${copy[@]}" backup now 2> /dev/null || die "the copy makes backups"
! hodei-node --server 127.0.0.1:50061 --request-timeout 2s job list 2> /dev/null || die "the copy accepts an identity of the original"
kill $!

say "all nodes are lost"
systemctl stop hodei-node
rm -r /var/lib/hodei/node /run/backup/*/alive
unset HODEI_SERVER HODEI_IDENTITY
preview docs/restore.md 'install -m 400'
follow docs/restore.md 'rm /run/operator.key'
follow docs/restore.md 'systemctl start'
[[ $(hodei-node doctor -o quiet || true) == *held_since_restore* ]] || die "doctor does not report the held job"
follow docs/restore.md 'job release --restored '

say "a share that is not mounted"
hodei-node backup now > /dev/null
mount -t tmpfs none /run/backup
! hodei-node backup now 2> /run/said && grep -q mounted /run/said || die "a backup went to the bare mount point"
say "the emergency pages work as printed"
