#!/usr/bin/env bash
# Checks that an agent runs in any image: it loads no libraries, not even the machine's name services, because those of another
# distribution would crash it. Needs root.
#
# usage: cluster-tests/system/static-agent.sh FILE
set -euo pipefail
. "$(dirname "$0")/../../scripts/lib.sh"

[[ $# == 1 && -f $1 ]] || die "usage: cluster-tests/system/static-agent.sh FILE"
[[ $(id -u) == 0 ]] || die "needs root, to run the agent in a chroot"
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
libraries=lib/$(uname -m)-linux-gnu
mkdir -p "$root/etc" "$root/$libraries"
cp "$1" "$root/hodei-agent"
echo "passwd: trap" > "$root/etc/nsswitch.conf"
echo "root:x:0:0::/:/bin/sh" > "$root/etc/passwd"
# This service ends each process that loads it.
cc -shared -nostdlib -fPIC -x c - -o "$root/$libraries/libnss_trap.so.2" <<'END'
__attribute__((constructor)) static void trap(void) { __builtin_trap(); }
END
said=$(chroot "$root" /hodei-agent --server localhost:1 --data-dir /data --job-user nobody 2>&1) && status=0 || status=$?
[[ $status == 2 && $said == *"user nobody: not known on this machine"* ]] ||
  die "the agent must look up users in /etc/passwd; it exited with $status: $said"
say "$1 loads no shared library"
