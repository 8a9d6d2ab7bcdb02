//! Indexes the references to bundles and outputs, and lists the unreferenced ones for deletion ([`crate::files`]).

use std::ops::Bound::{Included, Unbounded};

use imbl::{OrdMap, OrdSet};

use crate::model::{
    files::{Bundle, Digest},
    ids::{JobId, Millis, NodeId, PipelineId},
    parts::AttemptNumber,
};

/// A job or a pipeline run that has outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutputOwner {
    Job(JobId),
    Run(PipelineId),
}

/// A job or a run that refers to the outputs of an [`OutputOwner`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutputConsumer {
    /// The job uses the outputs as an input.
    Input(JobId),
    Retry(OutputOwner),
}

/// A reference to a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BundleUse {
    /// The bundle is an upload of a job or a schedule.
    Upload,
    Output {
        owner: JobId,
        has_succeeded: bool,
    },
    /// The bundle is a checkpoint of this job, or has the outputs, the usage history or the services' output of one of its
    /// attempts.
    Intermediate(JobId),
    /// The row is a part of a bundle.
    Part,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileIndexes {
    /// Reference counts. Entries are removed when they reach 0.
    pub uses: OrdMap<(Digest, BundleUse), u32>,
    /// The bundles with a [`BundleUse::Upload`].
    pub(crate) uploads: OrdSet<Digest>,
    /// Unreferenced bundles, by expiry time.
    pub(crate) unused: OrdSet<(Millis, Digest)>,
    /// The stray parts, with the attempt that has uploaded each. A user's own uploads have no attempt.
    pub(crate) stray_parts: OrdSet<(Option<AttemptNumber>, Digest)>,
    /// Whole bundles and parts, grouped by the list of nodes that store them. There are few distinct lists. They are copied from the
    /// rows, so they may name nodes that have since been removed or replaced.
    pub(crate) by_holders: OrdMap<Vec<NodeId>, OrdSet<Digest>>,
    pub(crate) consumers: OrdSet<(OutputOwner, OutputConsumer)>,
    /// Pairs of a pipeline run and a job whose outputs that run keeps alive.
    pub(crate) by_run: OrdSet<(PipelineId, JobId)>,
    /// Unreferenced outputs. Some of their rows may have been deleted already.
    pub(crate) orphans: OrdSet<OutputOwner>,
}

impl FileIndexes {
    pub(crate) fn add_bundle(&mut self, bundle: &Bundle) {
        let digest = bundle.info.digest;
        if !bundle.has_parts() {
            self.by_holders.entry(bundle.holders.clone()).or_default().insert(digest);
        }
        if bundle.is_part() && bundle.unclaimed > 0 {
            self.stray_parts.insert((bundle.part_attempt(), digest));
        }
        if self.uses_of(digest).next().is_none() {
            self.unused.insert((bundle.expires_at(), digest));
        }
    }

    pub(crate) fn remove_bundle(&mut self, bundle: &Bundle) {
        let digest = bundle.info.digest;
        self.unused.remove(&(bundle.expires_at(), digest));
        if bundle.is_part() {
            self.stray_parts.remove(&(bundle.part_attempt(), digest));
        }
        if let Some(digests) = self.by_holders.get_mut(&bundle.holders) {
            digests.remove(&digest);
            if digests.is_empty() {
                self.by_holders.remove(&bundle.holders);
            }
        }
    }

    pub(crate) fn add_use(&mut self, bundle: &Bundle, bundle_use: BundleUse) {
        let digest = bundle.info.digest;
        *self.uses.entry((digest, bundle_use)).or_default() += 1;
        if bundle_use == BundleUse::Upload {
            self.uploads.insert(digest);
        }
        self.unused.remove(&(bundle.expires_at(), digest));
    }

    pub(crate) fn remove_use(&mut self, bundle: &Bundle, bundle_use: BundleUse) {
        let digest = bundle.info.digest;
        match self.uses.get_mut(&(digest, bundle_use)) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.uses.remove(&(digest, bundle_use))),
        }

        if !self.uses.contains_key(&(digest, BundleUse::Upload)) {
            self.uploads.remove(&digest);
        }
        if self.uses_of(digest).next().is_none() {
            self.unused.insert((bundle.expires_at(), digest));
        }
    }

    pub(crate) fn uses_of(&self, digest: Digest) -> impl Iterator<Item = BundleUse> {
        let uses = self.uses.range((Included((digest, BundleUse::Upload)), Unbounded));
        uses.map_while(move |(&(key, bundle_use), _)| (key == digest).then_some(bundle_use))
    }

    pub(crate) fn has_consumers(&self, owner: OutputOwner) -> bool {
        self.consumers_of(owner).next().is_some()
    }

    pub(crate) fn consumers_of(&self, owner: OutputOwner) -> impl Iterator<Item = OutputConsumer> {
        let consumers = self.consumers.range((owner, OutputConsumer::Input(JobId(0)))..);
        consumers.map_while(move |&(key, consumer)| (key == owner).then_some(consumer))
    }

    /// The jobs whose outputs a run keeps.
    pub(crate) fn jobs_of(&self, run: PipelineId) -> impl Iterator<Item = JobId> {
        self.by_run.range((run, JobId(0))..=(run, JobId(u128::MAX))).map(|(_, job)| *job)
    }

    /// Whether any outputs or bundles can be deleted at `now`.
    pub fn has_garbage(&self, now: Millis) -> bool {
        !self.orphans.is_empty() || self.unused.get_min().is_some_and(|(at, _)| *at <= now)
    }
}
