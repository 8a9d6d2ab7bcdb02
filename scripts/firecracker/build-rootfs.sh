#!/usr/bin/env bash
# Builds the root file system of Firecracker workers from a Docker image, with the static agent and an init.
#
# usage: scripts/firecracker/build-rootfs.sh IMAGE [DIRECTORY]      default: /var/lib/hodei/images
#
# HODEI_AGENT: the static agent; default: what scripts/build-agent.sh builds. HODEI_ROOTFS_SIZE: how large the file system is
# for a worker, 10G by default; on disk it takes what the image needs. Needs docker, busybox (static) and mkfs.ext4, and root, so that
# files keep their owners.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../lib.sh"

[[ $# == 1 || $# == 2 ]] && [[ $1 != -* ]] || die "usage: scripts/firecracker/build-rootfs.sh IMAGE [DIRECTORY]"
image=$1 into=${2:-/var/lib/hodei/images}
agent=${HODEI_AGENT:-${CARGO_TARGET_DIR:-$here/../../target}/$(uname -m)-unknown-linux-gnu/agent/hodei-agent}
[[ $(id -u) == 0 ]] || die "needs root, so that files keep their owners"
[[ -x $agent ]] || die "$agent is missing: run scripts/build-agent.sh, or set HODEI_AGENT"
for program in docker mkfs.ext4 busybox; do
  command -v "$program" > /dev/null || die "$program is missing"
done
busybox=$(command -v busybox)
# Only a static one runs in every image.
! ldd "$busybox" > /dev/null 2>&1 || die "$busybox is not static: install busybox-static"

mkdir -p "$into"
work=$(mktemp -d "$into/.building.XXXXXX")
container=""
cleanup() {
  [[ -z $container ]] || docker rm "$container" > /dev/null || true
  rm -rf "$work"
}
trap cleanup EXIT

# The command is never run, but an image without one needs it.
container=$(docker create "$image" /.hodei/init)
mkdir "$work/root"
# With the capabilities of programs such as ping, which are extended attributes.
docker export "$container" | tar -x -C "$work/root" --exclude='dev/*' --xattrs --xattrs-include='*'
mkdir -p "$work"/root/{.hodei,dev,etc,proc,run,sys,tmp}
chmod 1777 "$work/root/tmp"
install -m 755 "$busybox" "$work/root/.hodei/busybox"
install -m 755 "$agent" "$work/root/.hodei/hodei-agent"
install -m 755 "$here/init" "$work/root/.hodei/init"

# What the image sets for its processes: two scripts for init.
setting() { docker inspect --format "$1" "$container"; }
quote() { printf "'%s'" "${1//\'/\'\\\'\'}"; }
user=$(setting '{{.Config.User}}')
user=${user%%:*}
if [[ $user =~ ^[0-9]+$ ]]; then
  name=$(awk -F: -v id="$user" '$3 == id { print $1; exit }' "$work/root/etc/passwd" 2> /dev/null || true)
  [[ -n $name || $user == 0 ]] || die "$image runs as user $user, who has no name in its /etc/passwd"
  user=$name
fi
[[ $user != root ]] || user=""
directory=$(setting '{{.Config.WorkingDir}}')
echo "directory=$(quote "${directory:-/}") user=$(quote "$user")" > "$work/root/.hodei/image"
# A shell would refuse names such as `spring.profiles.active`, so `env` passes them on. Values can have several lines. The variables of
# the agent are not for the image to set. Docker adds these two, unless the image has them.
variables=("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
if [[ -z $user ]]; then
  home=$(awk -F: '$3 == 0 { print $6; exit }' "$work/root/etc/passwd" 2> /dev/null || true)
  variables+=("HOME=${home:-/}")
fi
while IFS= read -r encoded; do
  encoded=${encoded//+/ }
  printf -v variable %b "${encoded//%/\\x}"
  [[ $variable == HODEI_* || $variable == WORKER_ID=* ]] || variables+=("$variable")
done < <(setting '{{range .Config.Env}}{{println (urlquery .)}}{{end}}' | grep .)
{
  echo "#!/.hodei/busybox sh"
  printf 'exec /.hodei/busybox env'
  for variable in "${variables[@]}"; do printf ' %s' "$(quote "$variable")"; done
  echo ' "$@"'
} > "$work/root/.hodei/with-variables"
chmod 755 "$work/root/.hodei/with-variables"

# Each worker gets a copy and throws it away, so there is no need for a journal.
truncate -s "${HODEI_ROOTFS_SIZE:-10G}" "$work/rootfs"
mkfs.ext4 -q -F -O ^has_journal -d "$work/root" "$work/rootfs"
mv "$work/rootfs" "$into/${image//\//_}.ext4"
say "$into/${image//\//_}.ext4: $(du -h "$into/${image//\//_}.ext4" | cut -f1) of $image"
