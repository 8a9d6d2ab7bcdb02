#!/usr/bin/env bash
# Checks that an agent runs in any image: it loads no libraries, not even the machine's name services, because those of another
# distribution would crash it.
#
# usage: cluster-tests/system/packaging/static-agent.sh [FILE]
. "$(dirname "$0")/../harness.sh"

need_root "to run the agent in a chroot"
(($# > 0)) || need_programs
agent=${1:-$(static_agent)} root=$work/root
libraries=lib/$(uname -m)-linux-gnu
mkdir -p "$root/etc" "$root/$libraries"
cp "$agent" "$root/hodei-agent"
echo "passwd: trap" > "$root/etc/nsswitch.conf"
echo "root:x:0:0::/:/bin/sh" > "$root/etc/passwd"
# This service ends each process that loads it.
cc -shared -nostdlib -fPIC -x c - -o "$root/$libraries/libnss_trap.so.2" <<'END'
__attribute__((constructor)) static void trap(void) { __builtin_trap(); }
END
said=$(chroot "$root" /hodei-agent --server localhost:1 --data-dir /data --job-user nobody 2>&1) && status=0 || status=$?
expect_like "the lookup of a user in /etc/passwd" "2: *user nobody: not known on this machine*" "$status: $said"
say "$agent loads no shared library"
