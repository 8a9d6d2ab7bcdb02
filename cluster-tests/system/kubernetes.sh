#!/usr/bin/env bash
# Starts a real Kubernetes on this machine, and runs on it the tests of the provider `kubernetes`, deploy/kubernetes/hodei.yaml,
# and a job with files in a Pod. Needs root. Takes about five minutes.
#
# Usage: kubernetes.sh [provider] [manifest]
#
# HODEI_BIN_DIR: a folder with hodei-node and hodei-agent. HODEI_PROVIDER_TESTS: the built test program `providers`. Cargo builds
# what is not given. HODEI_KUBERNETES_DIR: a folder whose bin/ has Kubernetes and CoreDNS; by default, micromamba installs them
# from conda-forge into target/kubernetes.
#
# Kubernetes gets its own network, mounts and process ids, which disappear with it. It has no route to other machines.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

(($# > 0)) || set -- provider manifest
for part; do [[ $part == provider || $part == manifest ]] || die "expected provider or manifest, got '$part'"; done
[[ $(id -u) == 0 ]] || die "needs root"
need_all containerd:containerd runc:runc etcd:etcd-server docker-registry:docker-registry :containernetworking-plugins \
  :busybox-static ip:iproute2 iptables:iptables jq:jq openssl:openssl

kubernetes=$(realpath -m "${HODEI_KUBERNETES_DIR:-target/kubernetes}")
if [[ ! -x $kubernetes/bin/kubelet ]]; then
  command -v micromamba > /dev/null || die "missing: install micromamba, or set HODEI_KUBERNETES_DIR"
  micromamba create --quiet --yes --prefix "$kubernetes" --channel conda-forge \
    'kubernetes-server=1.34' 'kubernetes-node=1.34' 'kubernetes-client=1.34' coredns
fi

bin=
build_programs dev
bin=$(realpath "$bin")
tests=${HODEI_PROVIDER_TESTS:-}
if [[ -z $tests && " $* " == *" provider "* ]]; then
  need_rust
  tests=$(cargo test --workspace --locked --test providers --no-run --message-format json |
    jq -r 'select(.target.name == "providers" and .executable).executable')
fi

work=$(mktemp -d /tmp/hodei-kubernetes.XXXXXX)
cgroup=${work##*/}
inside=

# Cgroups are all that outlives the namespaces. They can be removed once their processes have died.
remove_cgroups() {
  local deadline=$((SECONDS + 30)) top
  for top in /sys/fs/cgroup{,/*}/"$cgroup"; do
    while [[ -d $top ]] && ! find "$top" -depth -type d -exec rmdir {} + 2> /dev/null; do
      ((SECONDS < deadline)) || { say "cannot remove $top" >&2 && break; }
      sleep 0.2
    done
  done
}

cleanup() {
  [[ -z $inside ]] || { kill -KILL "$inside" && wait "$inside"; } 2> /dev/null || true
  remove_cgroups
  rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 130' INT TERM HUP

# The clean environment keeps the user's kubeconfig, proxies and settings of Hodei out.
env --ignore-environment PATH="$bin:$kubernetes/bin:$PATH" HOME="$work" \
  unshare --net --mount --pid --kill-child --mount-proc \
  bash cluster-tests/system/kubernetes/checks.sh "$work" "$cgroup" "${tests:+$(realpath "$tests")}" "$@" &
inside=$!
status=0
wait "$inside" || status=$?
inside=
exit "$status"
