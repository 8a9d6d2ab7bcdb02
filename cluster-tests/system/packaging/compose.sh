#!/usr/bin/env bash
# Runs deploy/docker/compose.yaml on an engine of its own, crashes each container, and restarts all with other addresses.
# Also runs the node's image against MinIO with TLS. Takes two to three minutes.
#
# Without `minio` in PATH, micromamba installs it from conda-forge into target/minio.
. "$(dirname "$0")/../harness.sh"

need_root "to start a Docker engine"
need_all dockerd:docker.io docker-compose:docker-compose strip:binutils :busybox-static jq:jq openssl:openssl
need_conda minio "$target/minio" minio-server
need docker docker-cli
need_programs
tests=$(test_program clusters)
cd cluster-tests
run_ignored "$tests" --exact operations::deployment::the_compose_file_makes_a_cluster_that_survives
run_ignored "$tests" --exact operations::deployment::the_node_image_uses_a_bucket_with_tls
