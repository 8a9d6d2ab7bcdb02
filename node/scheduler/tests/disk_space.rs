//! What is removed when a disk is full.

use hodei_scheduler::{SpaceRequest, free_disk_space};
use hodei_state::{
    command::{Command, RetentionCommand},
    extensions::Extensions,
    files::BundleInfo,
    ids::{JobId, UserId},
    retention::WhenFull,
};
use hodei_test_support::{
    bundles::{Cluster, NODE, digest, files, three_arrays},
    random::ADMIN,
};

fn commands(cluster: &Cluster, bytes: u64) -> Vec<Command> {
    let now = cluster.now;
    free_disk_space(&cluster.state, SpaceRequest { bytes, now, ended_before: now, awaits_archive: false })
}

fn removed(cluster: &Cluster, bytes: u64) -> Vec<u128> {
    let jobs = |command| if let Command::RemoveJobs { jobs } = command { jobs } else { panic!("{command:?}") };
    commands(cluster, bytes).into_iter().flat_map(jobs).map(|job| job.0).collect()
}

fn allow_removal(cluster: &mut Cluster) {
    let set = RetentionCommand::SetWhenFull { when_full: WhenFull::Remove, extensions: Extensions::default() };
    cluster.apply(ADMIN, set.into());
}

#[test]
fn results_go_only_if_the_archive_has_them_and_nothing_needs_them() {
    let mut cluster = three_arrays();
    assert!(removed(&cluster, 99).is_empty());

    let through = (cluster.state.job(JobId(2)).unwrap().finished_at.unwrap(), JobId(u128::MAX));
    cluster.apply(NODE, Command::MarkArchived { place: 1, through, extensions: Extensions::default() });
    assert_eq!([10, 11, 99].map(|bytes| removed(&cluster, bytes)), [vec![1], vec![1, 2], vec![1, 2]]);

    cluster.submit(JobId(4), 1, &files(Vec::new(), Some(JobId(1))));
    assert_eq!(removed(&cluster, 99), [2], "a pending job needs the first");

    allow_removal(&mut cluster);
    assert_eq!(removed(&cluster, 99), [2, 3]);
}

#[test]
fn unused_uploads_go_first_and_then_those_of_ended_jobs() {
    let mut cluster = three_arrays();
    allow_removal(&mut cluster);
    let info = BundleInfo { digest: digest(1), size: 5, unpacked: 10, files: 1 };
    let extensions = Extensions::default().with(Command::UPLOADER, &UserId(1));
    cluster.apply(NODE, Command::AddBundle { info, holders: vec![1], extensions });

    cluster.upload(digest(2));
    cluster.submit(JobId(4), 1, &files(vec![digest(2)], None));
    cluster.run(JobId(4), |_| (digest(40), true));
    cluster.now = cluster.now.plus(120_000);

    for gone in [digest(1), digest(2)] {
        for command in commands(&cluster, 5) {
            cluster.apply(NODE, command);
        }
        while cluster.sweep_once().is_some() {}
        assert!(cluster.state.bundle(&gone).is_none());
    }

    assert!(cluster.state.has_lost_uploads(JobId(4)));
    assert_eq!(cluster.outputs(JobId(4)).len(), 1);
    assert_eq!(removed(&cluster, 5), [1]);
}

#[test]
fn older_work_stays_if_newer_work_that_must_go_frees_enough() {
    let mut cluster = three_arrays();
    allow_removal(&mut cluster);
    cluster.submit(JobId(4), 20, &files(Vec::new(), None));
    cluster.run(JobId(4), |task| (digest(100 + task), true));
    assert!(removed(&cluster, 90).is_empty(), "the large one is still too young");

    cluster.now = cluster.now.plus(1);
    assert_eq!([90, 105].map(|bytes| removed(&cluster, bytes)), [vec![4], vec![1, 4]]);
}
