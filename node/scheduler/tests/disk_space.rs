//! Which ended jobs are removed when a disk is full.

use hodei_scheduler::{SpaceRequest, free_disk_space};
use hodei_state::{command::Command, extensions::Extensions, ids::JobId};

use hodei_test_support::bundles::{Cluster, NODE, digest, files, three_arrays};

#[test]
fn room_is_made_by_bytes_from_the_oldest_work_that_nothing_needs_and_the_archive_has() {
    let mut cluster = three_arrays();
    let removed = |cluster: &Cluster, bytes, awaits_archive| -> Vec<u128> {
        let commands =
            free_disk_space(&cluster.state, SpaceRequest { bytes, ended_before: cluster.now, awaits_archive });
        let jobs = |command| if let Command::RemoveJobs { jobs } = command { jobs } else { panic!("{command:?}") };
        commands.into_iter().flat_map(jobs).map(|job| job.0).collect()
    };
    assert_eq!([10, 11, 99].map(|bytes| removed(&cluster, bytes, true)), [vec![1], vec![1, 2], vec![1, 2, 3]]);
    cluster.submit(JobId(4), 1, &files(Vec::new(), Some(JobId(1))));
    assert_eq!(removed(&cluster, 10, true), [2], "a pending job needs the first");
    let through = (cluster.state.job(JobId(2)).unwrap().finished_at.unwrap(), JobId(u128::MAX));
    cluster.apply(NODE, Command::MarkArchived { place: 1, through, extensions: Extensions::default() });
    assert_eq!([true, false].map(|awaits| removed(&cluster, 99, awaits)), [vec![2], vec![2, 3]]);
}

#[test]
fn older_work_stays_if_newer_work_that_must_go_frees_enough() {
    let mut cluster = three_arrays();
    cluster.submit(JobId(4), 20, &files(Vec::new(), None));
    cluster.run(JobId(4), |task| (digest(100 + task), true));
    let room = |bytes, ended_before| {
        free_disk_space(&cluster.state, SpaceRequest { bytes, ended_before, awaits_archive: false })
    };
    let removal = |jobs: &[u128]| [Command::RemoveJobs { jobs: jobs.iter().copied().map(JobId).collect() }];
    assert_eq!(room(90, cluster.now.plus(1)), removal(&[4]));
    assert_eq!(room(105, cluster.now.plus(1)), removal(&[1, 4]));
    assert_eq!(room(90, cluster.now), [], "the large one is still too young");
}
