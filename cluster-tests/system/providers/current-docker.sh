#!/usr/bin/env bash
# Runs the tests that start a Docker engine, and the suite `compose`, on the Docker of Debian unstable with the containerd image store.
# The packages are only unpacked, so the machine's own stay as they are. Takes about ten minutes.
. "$(dirname "$0")/../harness.sh"

need_root "to start a Docker engine"
# The machine's docker.io brings what the new engine runs: runc, iptables and tini.
need_all dockerd:docker.io docker-registry:docker-registry :busybox-static :debian-archive-keyring jq:jq mkfs.ext4:e2fsprogs
need_programs

install_engine() {
  local apt=$work/apt engine=$work/engine package
  local options=(
    -o "Dir::Etc::SourceList=$apt/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$apt/lists" -o "Dir::Cache=$apt"
    -o APT::Sandbox::User=root -qq
  )
  mkdir -p "$apt/lists/partial" "$engine/bin"
  say "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] ${HODEI_VM_MIRROR:-http://deb.debian.org/debian} unstable main" \
    > "$apt/sources.list"
  apt-get "${options[@]}" update
  (cd "$apt" && apt-get "${options[@]}" download {docker.io,docker-cli,docker-compose,containerd}/unstable)
  for package in "$apt"/*.deb; do dpkg-deb --extract "$package" "$engine"; done

  printf '#!/bin/sh\nexec %s --feature containerd-snapshotter=true "$@"\n' "$engine/usr/sbin/dockerd" > "$engine/bin/dockerd"
  chmod +x "$engine/bin/dockerd"
  ln -sf "$(command -v tini-static)" "$engine/usr/bin/docker-init"
  PATH=$engine/bin:$engine/usr/sbin:$engine/usr/bin:$engine/usr/libexec/docker/cli-plugins:$PATH
}

install_engine
dockerd --version
provider_tests=$(test_program providers)
cluster_tests=$(test_program clusters)

(cd node/providers && run_ignored "$provider_tests" --test-threads 2 docker:: firecracker::root_file_systems_are_made_from_images)
(cd cluster-tests && run_ignored "$cluster_tests" --test-threads 2 providers::docker providers::services::)
cluster-tests/system/packaging/compose.sh
