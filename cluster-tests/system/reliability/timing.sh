#!/usr/bin/env bash
# Runs the tests that promise a speed, one at a time and with their limits enforced (cluster-tests/support/src/timing.rs).
# Needs an idle machine.
. "$(dirname "$0")/../harness.sh"

need_root "to create networks, disks and containers"
scripts/test.sh packages
build_workspace

# measure TARGET FILTER…
measure() {
  local filter
  for filter in "${@:2}"; do
    HODEI_TIMING=1 cargo test --quiet --workspace --locked --test "$1" -- --include-ignored --test-threads 1 --nocapture "$filter" |
      tee "$work/measured"
    expect_like "a test of $1 matches $filter" '*test result: ok. [1-9]*' "$(cat "$work/measured")"
  done
}

test_agent() {
  measure agent agent::{when_the_node_dies,the_output_of_short_jobs} guardian::killed_ leftovers::remaining_processes \
    renewal::a_renewal_asks slots::a_late_extension watchdog::{without_an_agent,a_job_with_a_short_lease} \
    checkpoints::open_files::a_gibibyte
}
test_raft() { measure raft recovery::a_single_node_is_ready replication::without_a_majority; }
test_providers() { measure providers docker::bad_images_are_named_soon; }
test_clusters() {
  measure clusters quorum::{a_lone_node,an_unreachable_cluster} logs::nobody_waits_long custom::each_executable \
    leases::{a_stopped_agents,a_dead_agents,after_the_death,an_agent_that_reaches} cut_off::a_leader_cut_off job_user::isolated_tasks
}
test_faults() { measure clusters faults::runs::; }

run_steps agent raft providers clusters faults
