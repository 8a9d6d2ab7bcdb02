//! Which bundles and outputs exist: against a model that copies and marks, and at sizes that take several rows and commands.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{
    RowKey,
    command::{Command, RetentionCommand},
    extensions::Extensions,
    files::{Digest, Input, JobFiles, MAX_INPUTS, Output, UPLOAD_TTL_MS},
    ids::{JobId, Millis},
    invariants,
    outcome::{Outcome, Refusal},
};

use hodei_test_support::{
    bundles::{Cluster, NODE, digest, files, three_arrays},
    random::ADMIN,
};

#[derive(Clone, Default)]
struct ModelJob {
    is_kept: bool,
    is_swept: bool,
    sent: Vec<Digest>,
    from: Option<JobId>,
    /// The array whose successes it has copied.
    resumes: Option<JobId>,
    /// By task: the array in which it ran, what it left, and whether it succeeded.
    outputs: BTreeMap<u32, (JobId, Digest, bool)>,
}

#[derive(Default)]
struct Model {
    jobs: BTreeMap<JobId, ModelJob>,
    /// For each bundle: its newest upload, and how many uploads no job has taken.
    bundles: BTreeMap<Digest, (Millis, u32)>,
}

impl Model {
    fn upload(&mut self, digest: Digest, now: Millis, by_user: bool) {
        let known = self.bundles.entry(digest).or_default();
        *known = (now, known.1 + u32::from(by_user));
    }

    /// The jobs that are kept, and those whose outputs these take.
    fn roots(&self) -> impl Iterator<Item = JobId> {
        self.jobs.iter().filter(|(_, job)| job.is_kept).flat_map(|(id, job)| job.from.into_iter().chain([*id]))
    }

    /// The jobs whose outputs can be read. A retry keeps those of its earlier run until it is swept itself.
    fn owners(&self) -> BTreeSet<JobId> {
        self.roots().chain(self.jobs.values().filter(|job| !job.is_swept).filter_map(|job| job.resumes)).collect()
    }

    fn sweep(&mut self, now: Millis) {
        let marked: BTreeSet<_> =
            self.roots().flat_map(|root| std::iter::successors(Some(root), |job| self.jobs[job].resumes)).collect();
        self.jobs.iter_mut().for_each(|(id, job)| job.is_swept = !marked.contains(id));
        let sent = self.jobs.values().filter(|job| job.is_kept).flat_map(|job| job.sent.clone());
        let left = marked.iter().flat_map(|job| self.jobs[job].outputs.values().map(|output| output.1));
        let needed: BTreeSet<_> = sent.chain(left).collect();
        self.bundles
            .retain(|digest, (at, waiting)| needed.contains(digest) || (*waiting > 0 && at.plus(UPLOAD_TTL_MS) > now));
    }

    fn compare(&self, cluster: &Cluster) {
        let state = &cluster.state;
        assert!(state.bundles().map(|bundle| &bundle.info.digest).eq(self.bundles.keys()));
        let owners = self.owners();
        for (id, job) in &self.jobs {
            let outputs = job.outputs.iter().filter(|_| owners.contains(id));
            let outputs: Vec<_> = outputs.map(|(task, (owner, digest, _))| (*task, *owner, *digest)).collect();
            let count = outputs.len() as u64;
            assert_eq!(
                (cluster.outputs(*id), state.output_totals(*id)),
                (outputs, (count > 0).then_some((count, count * 10)))
            );
            let taken = job.from.iter().flat_map(|from| self.jobs[from].outputs.values().map(|output| output.1));
            let inputs: BTreeSet<_> = taken.chain(job.sent.clone()).filter(|_| job.is_kept).collect();
            assert_eq!(
                self.bundles.keys().filter(|digest| state.is_input_of(*id, digest)).copied().collect::<BTreeSet<_>>(),
                inputs
            );
        }
    }
}

#[test]
fn exactly_the_bundles_and_outputs_exist_that_something_needs() {
    const TASKS: u32 = 3;
    let (mut refused, mut outlived, mut resumed_twice) = (0, 0, 0);
    for seed in 0..8_u64 {
        let mut count = seed << 32;
        let mut below = |bound: u32| {
            count += 1;
            (xxhash_rust::xxh3::xxh3_64(&count.to_be_bytes()) % u64::from(bound)) as u32
        };
        let (mut cluster, mut model) = (Cluster::new(), Model::default());
        for step in 1..=60 {
            let id = JobId(step << 80);
            let recent = model.jobs.keys().rev().nth(below(4) as usize).copied();
            let mut new = None;
            match (below(10), recent) {
                (0, _) => {
                    let digest = digest(below(4));
                    cluster.upload(digest);
                    model.upload(digest, cluster.now, true);
                }
                (1 | 2, from) => {
                    let sent: Vec<_> = (0..below(2)).map(|_| digest(below(4))).collect();
                    let brought = sent.last().copied().filter(|_| step % 2 == 0);
                    let exists = sent.iter().all(|digest| brought.is_some() || model.bundles.contains_key(digest))
                        && from.is_none_or(|from| model.owners().contains(&from));
                    let outcome = cluster.submit_with(id, TASKS, &files(sent.clone(), from), brought);
                    if let Some(digest) = brought.filter(|_| exists) {
                        model.upload(digest, cluster.now, true);
                        cluster.submit_with(id, TASKS, &files(sent.clone(), from), brought);
                    }
                    assert_eq!(matches!(outcome, Outcome::Submitted { .. }), exists, "seed {seed}: {outcome:?}");
                    refused += u32::from(!exists);
                    new = exists.then(|| ModelJob { is_kept: true, sent, from, ..ModelJob::default() });
                }
                (3..=5, Some(of))
                    if matches!(cluster.apply(ADMIN, Command::RetryJob { job: id, of }), Outcome::Submitted { .. }) =>
                {
                    let mut job = model.jobs[&of].clone();
                    job.outputs.retain(|_, (.., has_succeeded)| *has_succeeded);
                    resumed_twice += u32::from(job.resumes.is_some());
                    new = Some(ModelJob { resumes: (!job.outputs.is_empty()).then_some(of), ..job });
                }
                (6 | 7, Some(job)) => {
                    cluster.remove(job);
                    model.jobs.get_mut(&job).unwrap().is_kept = false;
                    outlived += u32::from(model.owners().contains(&job));
                }
                _ => {
                    cluster.now = cluster.now.plus(u64::from(below(3)) * UPLOAD_TTL_MS / 2);
                    while cluster.sweep_once().is_some() {}
                    model.sweep(cluster.now);
                }
            }
            if let Some(mut job) = new {
                let now = cluster.now;
                for digest in &job.sent {
                    model.bundles.entry(*digest).and_modify(|(_, waiting)| *waiting = waiting.saturating_sub(1));
                }
                cluster.run(id, |task| {
                    let (digest, succeeds) = (digest(below(30)), below(3) == 0);
                    model.upload(digest, now, false);
                    assert!(job.outputs.insert(task, (id, digest, succeeds)).is_none());
                    (digest, succeeds)
                });
                model.jobs.insert(id, job);
            }
            model.compare(&cluster);
            if step % 10 == 0 {
                assert_eq!(invariants::check(&cluster.state), [], "seed {seed}, step {step}");
            }
        }
    }
    assert!(refused > 0 && outlived > 0 && resumed_twice > 0, "{refused} {outlived} {resumed_twice}");
}

/// With `FULL_SIZE=1` in the environment, the array has 200,000 tasks.
#[test]
fn a_large_array_is_taken_over_without_copies_and_removed_in_parts() {
    let tasks: u32 = if std::env::var_os("FULL_SIZE").is_some() { 200_000 } else { 600 };
    let mut cluster = Cluster::new();
    let [first, second, third, collector, late] = [1, 2, 3, 4, 5].map(|number| JobId(number << 80));
    cluster.submit(first, tasks, &files(Vec::new(), None));
    cluster.run(first, |task| (digest(task), task % 100 != 0));
    for (run, job, of) in [(1, second, first), (2, third, second)] {
        cluster.apply(ADMIN, Command::RetryJob { job, of });
        // One row says of 4,096 tasks how they have ended.
        assert!(cluster.state.take_changes().keys.len() < 12 + tasks as usize / 4_096);
        cluster.remove(of);
        cluster.run(job, |task| (digest(run * tasks + task), run == 2 || task % 200 != 0));
    }
    cluster.submit(collector, 1, &files(Vec::new(), Some(third)));
    cluster.remove(third);
    assert_eq!(cluster.sweep_once(), None);
    let run_of = |task: u32| u32::from(task.is_multiple_of(100)) + u32::from(task.is_multiple_of(200));
    let expected = (0..tasks)
        .map(|task| (task, [first, second, third][run_of(task) as usize], digest(run_of(task) * tasks + task)));
    assert!(
        cluster.outputs(third).into_iter().eq(expected),
        "each task has the outputs of the run in which it succeeded"
    );
    assert!(
        cluster.state.outputs(third, None).all(|output| cluster.state.is_input_of(collector, &output.bundle.digest))
    );
    assert!(!cluster.state.is_input_of(collector, &digest(0)), "task 0 has failed there, and ran again");

    cluster.apply(ADMIN, Command::CancelJob { job: collector, reason: String::new() });
    cluster.remove(collector);
    // The retries go first. Until then they keep the first run whole.
    while !cluster.outputs(first).is_empty() {
        assert!(cluster.sweep_once().is_some_and(|rows| rows <= 1_001));
    }
    assert!(cluster.state.bundles().next().is_some(), "the removal has only begun");
    assert_eq!(invariants::check(&cluster.state), []);
    assert_eq!(
        cluster.submit(late, 1, &files(Vec::new(), Some(first))),
        Outcome::Refused(Refusal::JobRemoved { job: first })
    );
    while cluster.sweep_once().is_some() {}
    let left = cluster.state.rows_from(RowKey::Bundle([0; 32])).map(|(key, _)| key);
    let left: Vec<_> = left.collect();
    assert!(matches!(left[..], [RowKey::Rights, RowKey::UsageClock, RowKey::WorkerPast(_)]), "{left:?}");
}

#[test]
fn the_largest_files_fit_into_rows() {
    let mut cluster = Cluster::new();
    let (earlier, job) = (JobId(u128::MAX), JobId(1 << 80));
    cluster.upload([0xff; 32]);
    cluster.submit(earlier, 1, &files(Vec::new(), None));
    cluster.run(earlier, |_| (digest(1), true));
    let input =
        |size: usize| Input { job: earlier, path: "p".repeat(size / 2), to: "t".repeat(size / 2), optional: true };
    let largest = JobFiles {
        bundles: vec![[0xff; 32]; 8],
        inputs: (0..MAX_INPUTS).map(|at| input(if at % 100 == 1 { 2_048 } else { 240 })).collect(),
        outputs: vec![Output { path: "o".repeat(8), optional: true }; 256],
    };
    let too_large = [
        ("bundles", JobFiles { bundles: vec![[0xff; 32]; 9], ..largest.clone() }),
        ("inputs", JobFiles { inputs: vec![input(0); MAX_INPUTS + 1], ..largest.clone() }),
        ("inputs", JobFiles { inputs: vec![input(2_050)], ..largest.clone() }),
        ("inputs", JobFiles { inputs: vec![input(300); MAX_INPUTS], ..largest.clone() }),
        ("outputs", JobFiles { outputs: vec![Output { path: "o".repeat(2_049), optional: true }], ..largest.clone() }),
    ];
    for (name, files) in too_large {
        let outcome = cluster.submit(job, 1, &files);
        assert!(matches!(&outcome, Outcome::Refused(Refusal::Invalid { field, .. }) if field == name), "{outcome:?}");
    }
    assert_eq!(cluster.submit(job, 1, &largest), Outcome::Submitted { job, existing: false });
    assert_eq!(cluster.state.job_files(job), Some(largest));
    assert_eq!(invariants::check(&cluster.state), []);
}

#[test]
fn an_ended_job_is_removed_on_request_with_its_files_and_is_no_loss_of_the_archive() {
    let mut cluster = three_arrays();
    cluster.submit(JobId(4), 1, &files(Vec::new(), Some(JobId(1))));
    cluster.apply(
        NODE,
        Command::MarkArchived { place: 1, through: (Millis(0), JobId(0)), extensions: Extensions::default() },
    );
    let mut remove =
        |job| cluster.apply(ADMIN, RetentionCommand::RemoveJob { job, extensions: Extensions::default() }.into());
    for job in [JobId(1), JobId(4), hodei_state::array::task_id(JobId(2), 0)] {
        assert!(matches!(remove(job), Outcome::Refused(Refusal::Invalid { .. })), "{job}");
    }
    assert_eq!(remove(JobId(2)), Outcome::Removed { jobs: 3 });
    assert_eq!(remove(JobId(2)), Outcome::Refused(Refusal::JobRemoved { job: JobId(2) }));
    assert_eq!((cluster.state.bundles().count(), cluster.state.archive_mark().unwrap().lost), (4, 0));
    assert_eq!(invariants::check(&cluster.state), []);
}

#[test]
fn a_bundle_that_no_job_takes_from_its_command_leaves_no_trace() {
    let mut cluster = Cluster::new();
    cluster.upload(digest(1));
    let before: Vec<_> = cluster.state.bundles().cloned().collect();
    for brought in [1, 2].map(digest) {
        cluster.now = cluster.now.plus(1);
        let outcome = cluster.submit_with(JobId(1), 1, &files(vec![digest(3), brought], None), Some(brought));
        assert!(matches!(outcome, Outcome::Refused(Refusal::Unknown { .. })), "{outcome:?}");
        assert!(cluster.state.bundles().eq(&before));
    }
    assert_eq!(invariants::check(&cluster.state), []);
}
