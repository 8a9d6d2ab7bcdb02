#!/usr/bin/env bash
# Installs the Debian packages in a Debian of their own, upgrades, removes and purges them, and checks what is there after each
# step. The system is a directory without systemd; units and what starts them are the subject of cluster-tests/system/packaging/vm.sh.
#
# The first run needs a Debian mirror.

# debootstrap creates devices, which a directory in memory usually forbids.
export TMPDIR=/var/tmp
. "$(dirname "$0")/../harness.sh"

need_root "to bootstrap a Debian system"
need_programs
readonly root=$work/root
debian_root "$root" adduser

# in_root COMMAND…: ends with everything that it has started.
in_root() { unshare --mount --pid --fork --kill-child chroot "$root" "$@"; }
packages() { in_root dpkg "$@" > "$work/log" 2>&1 || { cat "$work/log"; die "dpkg failed"; }; }
install_version() {
  local end
  end=$1_$(dpkg --print-architecture).deb
  packages --install "/root/hodei-node_$end" "/root/hodei-agent_$end"
}
mode() { in_root stat -c '%a %U' "$1"; }
# The files of Hodei. Its user stays, as Debian's policy wants it.
left() { in_root find / -xdev -path /proc -prune -o -path /root -prune -o -name '*hodei*' -print | grep -v '^/var/log' | sort; }

for version in 0.0.1 0.0.2; do scripts/build-deb.sh --quick --version "$version" "$root/root"; done
expect "the files before the installation" "" "$(left)"

install_version 0.0.1
expect "the data directory" "700 hodei" "$(mode /var/lib/hodei/node)"
expect "the agent's settings" "600 root" "$(mode /etc/hodei/agent.env)"
isolates() { grep -cx HODEI_ISOLATE=true "$root/etc/hodei/agent.env" || true; }
expect "a new installation isolates jobs" 1 "$(isolates)"
in_root su --shell /bin/sh hodei --command \
  "hodei-node init --prepare-only --data-dir /var/lib/hodei/node --config /etc/hodei/node.toml"
in_root hodei-agent --version > /dev/null
say "installed"

identity=$(in_root cat /var/lib/hodei/node/identity.toml)
echo 'http = "off"' >> "$root/etc/hodei/node.toml"
echo 'HODEI_SERVER=here' > "$root/etc/hodei/agent.env"
install_version 0.0.2
expect "the version" 0.0.2 "$(in_root dpkg-query -W -f '${Version}' hodei-node)"
expect "the node" "$identity" "$(in_root cat /var/lib/hodei/node/identity.toml)"
grep -q 'http = "off"' "$root/etc/hodei/node.toml" || die "the node's settings are lost"
grep -q 'HODEI_SERVER=here' "$root/etc/hodei/agent.env" || die "the agent's settings are lost"
expect "an upgrade isolates jobs" 0 "$(isolates)"
rm "$root/etc/hodei/agent.env"
install_version 0.0.2
expect "an upgrade without the agent's settings isolates jobs" 0 "$(isolates)"
say "upgraded: data and settings are as they were"

packages --remove hodei-node hodei-agent
expect "the node after the removal" "$identity" "$(in_root cat /var/lib/hodei/node/identity.toml)"
packages --purge hodei-node hodei-agent
expect "what is left" "" "$(left)"
say "removed and purged: nothing is left"
