//! What has happened to one worker, and the sum over the fleet.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use hodei_agent::host::clock::BootTime;
use serde::Serialize;

pub type SharedTally = Rc<RefCell<Tally>>;

/// The counts of one worker. [`Report`] explains them.
#[derive(Default)]
pub struct Tally {
    /// The address of the node to which it is attached.
    pub gateway: Option<String>,
    /// When it sent the heartbeat from which its oldest lease counts.
    pub extended_at: Option<BootTime>,
    pub streams_lost: u64,
    /// Attempts that run, or whose end is not acknowledged.
    pub held: usize,
    pub running: u64,
    pub started: u64,
    pub expired: u64,
    pub stopped: u64,
    pub declined: u64,
}

#[derive(Default, Serialize)]
pub struct Report {
    /// Workers that have a stream.
    attached: u64,
    /// The same by the address of their node.
    gateways: BTreeMap<String, u64>,
    /// Streams that broke or were given up. A move that a node has asked for does not count.
    streams_lost: u64,
    /// Attempts that run.
    running: u64,
    /// Attempts that were ever started.
    started: u64,
    /// Running attempts whose lease ran out.
    expired: u64,
    /// Running attempts that the cluster cancelled, released, or refused to extend.
    stopped: u64,
    /// Attempts that never started, because their lease was over or they were cancelled.
    declined: u64,
    /// The age of the oldest heartbeat from which a lease counts. The lease expires when this reaches its `lost_after`.
    extension_age_ms: u128,
    /// The highest such age in any report.
    max_extension_age_ms: u128,
}

impl Report {
    /// The report that follows this one.
    #[must_use]
    pub fn next(&self, tallies: &[SharedTally]) -> Self {
        let (mut sum, now) = (Self::default(), BootTime::now());
        for tally in tallies.iter().map(|tally| tally.borrow()) {
            if let Some(node) = &tally.gateway {
                sum.attached += 1;
                *sum.gateways.entry(node.clone()).or_default() += 1;
            }
            sum.streams_lost += tally.streams_lost;
            sum.running += tally.running;
            sum.started += tally.started;
            sum.expired += tally.expired;
            sum.stopped += tally.stopped;
            sum.declined += tally.declined;
            let age = now.duration_since(tally.extended_at.unwrap_or(now));
            sum.extension_age_ms = sum.extension_age_ms.max(age.as_millis());
        }
        Self { max_extension_age_ms: self.max_extension_age_ms.max(sum.extension_age_ms), ..sum }
    }
}
