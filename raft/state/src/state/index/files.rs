//! What refers to bundles and to outputs, and what is no longer referred to ([`crate::files`]).

use std::ops::Bound::{Included, Unbounded};

use imbl::{OrdMap, OrdSet};

use crate::model::{
    files::{Bundle, Digest},
    ids::{JobId, Millis, NodeId, PipelineId},
};

/// Something that has outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    Job(JobId),
    Run(PipelineId),
}

/// Who needs the outputs of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Taker {
    /// A job gets them as an input.
    Input(JobId),
    Retry(Owner),
}

/// Why a bundle is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BundleUse {
    /// A job or a schedule names it.
    Sent,
    Output {
        owner: JobId,
        has_succeeded: bool,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileIndexes {
    /// How often bundles are referred to. There are no entries with 0.
    pub(crate) uses: OrdMap<(Digest, BundleUse), u32>,
    /// The bundles with a [`BundleUse::Sent`].
    pub(crate) sent: OrdSet<Digest>,
    /// Bundles without a use, by the time from which on they are removed.
    pub(crate) unused: OrdSet<(Millis, Digest)>,
    /// Bundles by their holders as stored. There are few different lists, and a change of the members changes none.
    pub(crate) by_holders: OrdMap<Vec<NodeId>, OrdSet<Digest>>,
    pub(crate) takers: OrdSet<(Owner, Taker)>,
    /// The outputs that each run keeps.
    pub(crate) by_run: OrdSet<(PipelineId, JobId)>,
    /// Outputs that nothing needs. Some of their rows may be deleted already.
    pub(crate) orphans: OrdSet<Owner>,
}

impl FileIndexes {
    pub(crate) fn add_bundle(&mut self, bundle: &Bundle) {
        let digest = bundle.info.digest;
        self.by_holders.entry(bundle.holders.clone()).or_default().insert(digest);
        if self.uses_of(digest).next().is_none() {
            self.unused.insert((bundle.expires_at(), digest));
        }
    }

    pub(crate) fn remove_bundle(&mut self, bundle: &Bundle) {
        let digest = bundle.info.digest;
        self.unused.remove(&(bundle.expires_at(), digest));
        if let Some(alike) = self.by_holders.get_mut(&bundle.holders) {
            alike.remove(&digest);
            if alike.is_empty() {
                self.by_holders.remove(&bundle.holders);
            }
        }
    }

    pub(crate) fn add_use(&mut self, bundle: &Bundle, why: BundleUse) {
        let digest = bundle.info.digest;
        *self.uses.entry((digest, why)).or_default() += 1;
        self.sent.extend((why == BundleUse::Sent).then_some(digest));
        self.unused.remove(&(bundle.expires_at(), digest));
    }

    pub(crate) fn remove_use(&mut self, bundle: &Bundle, why: BundleUse) {
        let digest = bundle.info.digest;
        match self.uses.get_mut(&(digest, why)) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.uses.remove(&(digest, why))),
        }
        if !self.uses.contains_key(&(digest, BundleUse::Sent)) {
            self.sent.remove(&digest);
        }
        if self.uses_of(digest).next().is_none() {
            self.unused.insert((bundle.expires_at(), digest));
        }
    }

    pub(crate) fn uses_of(&self, digest: Digest) -> impl Iterator<Item = BundleUse> {
        let uses = self.uses.range((Included((digest, BundleUse::Sent)), Unbounded));
        uses.map_while(move |(&(of, why), _)| (of == digest).then_some(why))
    }

    pub(crate) fn has_takers(&self, owner: Owner) -> bool {
        self.takers_of(owner).next().is_some()
    }

    pub(crate) fn takers_of(&self, owner: Owner) -> impl Iterator<Item = Taker> {
        let takers = self.takers.range((owner, Taker::Input(JobId(0)))..);
        takers.map_while(move |&(of, taker)| (of == owner).then_some(taker))
    }

    /// The jobs whose outputs a run keeps.
    pub(crate) fn jobs_of(&self, run: PipelineId) -> impl Iterator<Item = JobId> {
        self.by_run.range((run, JobId(0))..=(run, JobId(u128::MAX))).map(|(_, job)| *job)
    }

    /// Whether a removal at this time would delete anything.
    pub(crate) fn has_garbage(&self, now: Millis) -> bool {
        !self.orphans.is_empty() || self.unused.get_min().is_some_and(|(at, _)| *at <= now)
    }
}
