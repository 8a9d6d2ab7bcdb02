//! Removals race with uploads in parts. No bundle may lack a part, and no part may stay.

use std::collections::BTreeMap;

use hodei_state::{
    State,
    command::{Command, PartsCommand},
    extensions::Extensions,
    files::{BundleInfo, Digest, UPLOAD_TTL_MS},
    ids::{JobId, UserId},
    invariants,
    outcome::Outcome,
    parts::MAX_PARTS,
};
use hodei_test_support::bundles::{Cluster, NODE, digest, files};
use proptest::prelude::*;

const OWNER: UserId = UserId(1);
const PARTS: u32 = 6;
/// The outputs of all jobs.
const OUTPUTS: u32 = 999;

#[derive(Clone, Debug)]
enum Step {
    Store(u32),
    /// Joins the parts whose bits are set.
    Join(u32),
    Release(u32),
    Submit(u32),
    RemoveOldestJob,
    Sweep,
    Wait(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let bundles = || prop::sample::select(&[0b1, 0b11, 0b110, 0b1_0100, 0b11_1000][..]);
    let step = prop_oneof![
        6 => (0..PARTS).prop_map(Step::Store),
        4 => bundles().prop_map(Step::Join),
        1 => (0..PARTS).prop_map(Step::Release),
        3 => bundles().prop_map(Step::Submit),
        2 => Just(Step::RemoveOldestJob),
        3 => Just(Step::Sweep),
        1 => (0..UPLOAD_TTL_MS).prop_map(Step::Wait),
    ];
    prop::collection::vec(step, 80)
}

/// Part `n` has `n + 1` bytes.
fn store(cluster: &mut Cluster, n: u32) {
    let (size, extensions) = (u64::from(n) + 1, Extensions::default());
    let store =
        PartsCommand::Store { digest: digest(n), size, holders: vec![1], owner: OWNER, attempt: None, extensions };
    assert_eq!(cluster.apply(NODE, Command::Parts(Box::new(store))), Outcome::Done);
}

fn join(cluster: &mut Cluster, bundle: Digest, numbers: &[u32]) -> Outcome {
    let size = numbers.iter().map(|n| u64::from(*n) + 1).sum();
    let info = BundleInfo { digest: bundle, size, unpacked: 1, files: 1 };
    let parts = numbers.iter().copied().map(digest).collect();
    let join = PartsCommand::Join { info, parts, owner: OWNER, uploader: None, extensions: Extensions::default() };
    cluster.apply(NODE, Command::Parts(Box::new(join)))
}

fn name(bits: u32) -> Digest {
    digest(100_000 + bits)
}

fn numbers(bits: u32) -> Vec<u32> {
    (0..PARTS).filter(|n| bits >> n & 1 == 1).collect()
}

fn has_parts(state: &State, bits: u32) -> bool {
    numbers(bits).into_iter().all(|n| state.part_of(OWNER, &digest(n)).is_some())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::sample::of(48) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_part_leaks_or_is_missing(steps in steps()) {
        let mut cluster = Cluster::new();
        let mut jobs = BTreeMap::new();

        for (number, step) in (1..).zip(steps) {
            match step {
                Step::Store(n) => store(&mut cluster, n),
                Step::Join(bits) => {
                    let is_complete = has_parts(&cluster.state, bits);
                    prop_assert_eq!(join(&mut cluster, name(bits), &numbers(bits)) == Outcome::Done, is_complete);
                }
                Step::Release(n) => {
                    let release = PartsCommand::Release { parts: vec![digest(n)], extensions: Extensions::default() };
                    cluster.apply(NODE, Command::Parts(Box::new(release)));
                }
                Step::Submit(bits) if cluster.state.bundle(&name(bits)).is_some() => {
                    cluster.submit(JobId(number), 1, &files(vec![name(bits)], None));
                    cluster.run(JobId(number), |_| (digest(OUTPUTS), true));
                    jobs.insert(JobId(number), bits);
                }
                Step::RemoveOldestJob if !jobs.is_empty() => cluster.remove(jobs.pop_first().unwrap().0),
                Step::Sweep => drop(cluster.sweep_once()),
                Step::Wait(ms) => cluster.now = cluster.now.plus(ms),
                Step::Submit(_) | Step::RemoveOldestJob => {}
            }

            let state = &cluster.state;
            prop_assert!(jobs.values().all(|bits| state.bundle(&name(*bits)).is_some()));
            prop_assert!((1..1 << PARTS).all(|bits| state.bundle(&name(bits)).is_none() || has_parts(state, bits)));
            prop_assert_eq!(invariants::check(state), []);
        }

        for job in jobs.into_keys() {
            cluster.remove(job);
        }
        cluster.now = cluster.now.plus(UPLOAD_TTL_MS);
        while cluster.sweep_once().is_some() {}
        prop_assert_eq!(cluster.state.bundles().count(), 0);
        prop_assert_eq!(cluster.state.parts(&name(0b11)).count(), 0);
    }
}

#[test]
fn any_range_of_the_longest_bundle_maps_to_its_parts() {
    let mut cluster = Cluster::new();
    for n in 0..PARTS {
        store(&mut cluster, n);
    }
    let numbers: Vec<_> = (0..PARTS).cycle().take(MAX_PARTS + 1).collect();
    assert!(matches!(join(&mut cluster, name(0), &numbers), Outcome::Refused(_)));
    assert_eq!(join(&mut cluster, name(0), &numbers[1..]), Outcome::Done);
    assert_eq!(invariants::check(&cluster.state), []);

    // Each byte is named by its part and its offset there.
    let bytes_of = |part: Digest, range: std::ops::Range<u64>| range.map(move |offset| (part, offset));
    let all: Vec<_> = numbers[1..].iter().flat_map(|n| bytes_of(digest(*n), 0..u64::from(*n) + 1)).collect();
    for start in (0..all.len()).step_by(37) {
        let end = all.len().min(start + start % 600);
        let ranges = cluster.state.part_ranges(&name(0), start as u64..end as u64);
        assert!(ranges.into_iter().flat_map(|(part, range)| bytes_of(part, range)).eq(all[start..end].iter().copied()));
    }
}
