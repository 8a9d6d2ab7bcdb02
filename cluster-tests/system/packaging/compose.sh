#!/usr/bin/env bash
# Runs deploy/docker/compose.yaml on an engine of its own, crashes each container, and restarts all with other addresses.
# Takes one to two minutes.
. "$(dirname "$0")/../harness.sh"

need_root "to start a Docker engine"
need_all dockerd:docker.io docker-compose:docker-compose strip:binutils :busybox-static jq:jq
need docker docker-cli
need_programs
tests=$(test_program clusters)
cd cluster-tests
run_ignored "$tests" --exact operations::deployment::the_compose_file_makes_a_cluster_that_survives
