#!/usr/bin/env bash
# Installs the Debian packages in a Debian of their own, upgrades, removes and purges them, and checks what is there after each
# step. The system is a directory without systemd; units and what starts them are the subject of cluster-tests/system/vm.sh.
#
# usage: cluster-tests/system/deb.sh
#
# HODEI_BIN_DIR: pack the binaries in this directory instead of building them. Needs root and, once, a Debian mirror.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

[[ $(id -u) == 0 ]] || die "needs root, to bootstrap a Debian system"
need debootstrap debootstrap
target=${CARGO_TARGET_DIR:-$PWD/target}
readonly cached=$target/debian-root.tar
work=$(mktemp -d)
readonly work root=$work/root
trap 'rm -rf "$work"' EXIT

if [[ ! -f $cached ]]; then
  say "bootstrapping a Debian system (once)"
  unshare --mount --pid --fork --kill-child --mount-proc \
    debootstrap --variant=minbase --include=adduser bookworm "$root" "${HODEI_VM_MIRROR:-http://deb.debian.org/debian}" \
    > "$work/log" 2>&1 || { tail -n 5 "$work/log" >&2; die "debootstrap failed"; }
  tar -c -f "$cached.new" -C "$root" .
  mv "$cached.new" "$cached"
else
  mkdir "$root"
  tar -x -f "$cached" -C "$root"
fi

# in_root COMMAND…: ends with everything that it has started.
in_root() { unshare --mount --pid --fork --kill-child chroot "$root" "$@"; }
packages() { in_root dpkg "$@" > "$work/log" 2>&1 || { cat "$work/log"; die "dpkg failed"; }; }
install_packages() {
  local end
  end=$1_$(dpkg --print-architecture).deb
  packages --install "/root/hodei-node_$end" "/root/hodei-agent_$end"
}
expect() { [[ $2 == "$3" ]] || die "$1 is \"$2\", expected \"$3\""; }
mode() { in_root stat -c '%a %U' "$1"; }
# The files of Hodei. Its user stays, as Debian's policy wants it.
left() { in_root find / -xdev -path /proc -prune -o -path /root -prune -o -name '*hodei*' -print | grep -v '^/var/log' | sort; }

for version in 0.0.1 0.0.2; do scripts/build-deb.sh --quick --version "$version" "$root/root"; done
expect "the files before the installation" "$(left)" ""

install_packages 0.0.1
expect "the data directory" "$(mode /var/lib/hodei/node)" "700 hodei"
expect "the agent's settings" "$(mode /etc/hodei/agent.env)" "600 root"
in_root su --shell /bin/sh hodei --command \
  "hodei-node init --prepare-only --data-dir /var/lib/hodei/node --config /etc/hodei/node.toml"
in_root hodei-agent --version > /dev/null
say "installed"

identity=$(in_root cat /var/lib/hodei/node/identity.toml)
echo 'http = "off"' >> "$root/etc/hodei/node.toml"
echo 'HODEI_SERVER=here' >> "$root/etc/hodei/agent.env"
install_packages 0.0.2
expect "the version" "$(in_root dpkg-query -W -f '${Version}' hodei-node)" 0.0.2
expect "the node" "$(in_root cat /var/lib/hodei/node/identity.toml)" "$identity"
grep -q 'http = "off"' "$root/etc/hodei/node.toml" || die "the node's settings are lost"
grep -q 'HODEI_SERVER=here' "$root/etc/hodei/agent.env" || die "the agent's settings are lost"
say "upgraded: data and settings are as they were"

packages --remove hodei-node hodei-agent
expect "the node after the removal" "$(in_root cat /var/lib/hodei/node/identity.toml)" "$identity"
packages --purge hodei-node hodei-agent
expect "what is left" "$(left)" ""
say "removed and purged: nothing is left"
