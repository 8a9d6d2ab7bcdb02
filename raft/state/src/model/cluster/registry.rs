//! The rows of workers, members, tokens, identities and the cluster itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{RowExtensions, row_fields, trailer},
    model::{
        access::TokenBinding,
        flapping::{FailureFlap, Flaps, Loss, SetAside, SetAsidePolicy},
        ids::{Caller, ClusterId, Millis, NodeId, Role, SessionId, TokenId, WorkerId},
        maintenance::{PlannedDrain, Repair},
        score::{Backfill, Weights},
        spec::Resources,
    },
};

/// The state of a worker: `Creating → Connecting → Ready ⇄ Busy → Draining → Terminating → Terminated`. A worker can
/// also become `Disconnected`, for example from Ready or Busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WorkerState {
    /// A provider is creating the worker.
    Creating,
    /// The worker has a session, but no stream yet.
    Connecting,
    /// The worker takes jobs and has no live attempts.
    Ready,
    /// The worker has live attempts. It takes more jobs as long as it has free capacity.
    Busy,
    /// The worker's stream broke. The leases of its attempts continue to run.
    Disconnected,
    /// The worker has a stream, but gets no new jobs.
    Draining,
    /// The worker's session has ended or the worker was removed, but it still has live attempts.
    Terminating,
    /// The worker's session has ended or the worker was removed, and it has no live attempts.
    Terminated,
}

/// An amount of each resource: what a worker offers, or what attempts take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Each live attempt occupies one slot. An exclusive attempt occupies all slots of its worker.
    pub slots: u32,
    /// CPU in thousandths of a core.
    pub cpu_millis: u64,
    /// Memory in MiB.
    pub memory_mb: u64,
    /// Disk space in MiB.
    pub storage_mb: u64,
    pub gpu: u32,
}

impl Capacity {
    /// The request of one attempt: a slot and the resources of its spec. An exclusive attempt occupies more than it
    /// requests ([`crate::State::footprint_on`]).
    pub fn needed(resources: &Resources) -> Self {
        Self {
            slots: 1,
            cpu_millis: resources.cpu_millis,
            memory_mb: resources.memory_mb,
            storage_mb: resources.storage_mb,
            gpu: resources.gpu,
        }
    }

    /// One GPU, and nothing else.
    pub const ONE_GPU: Self = Self { slots: 0, cpu_millis: 0, memory_mb: 0, storage_mb: 0, gpu: 1 };

    #[must_use]
    pub fn without_gpus(&self) -> Self {
        Self { gpu: 0, ..*self }
    }

    /// The sum of both, saturating.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        Self {
            slots: self.slots.saturating_add(other.slots),
            cpu_millis: self.cpu_millis.saturating_add(other.cpu_millis),
            memory_mb: self.memory_mb.saturating_add(other.memory_mb),
            storage_mb: self.storage_mb.saturating_add(other.storage_mb),
            gpu: self.gpu.saturating_add(other.gpu),
        }
    }

    /// The difference, saturating at 0: a worker may reconnect with less capacity than its attempts hold.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        Self {
            slots: self.slots.saturating_sub(other.slots),
            cpu_millis: self.cpu_millis.saturating_sub(other.cpu_millis),
            memory_mb: self.memory_mb.saturating_sub(other.memory_mb),
            storage_mb: self.storage_mb.saturating_sub(other.storage_mb),
            gpu: self.gpu.saturating_sub(other.gpu),
        }
    }

    /// The larger amount of each resource.
    #[must_use]
    pub fn max_each(&self, other: &Self) -> Self {
        Self {
            slots: self.slots.max(other.slots),
            cpu_millis: self.cpu_millis.max(other.cpu_millis),
            memory_mb: self.memory_mb.max(other.memory_mb),
            storage_mb: self.storage_mb.max(other.storage_mb),
            gpu: self.gpu.max(other.gpu),
        }
    }

    /// The smaller amount of each resource.
    #[must_use]
    pub fn min_each(&self, other: &Self) -> Self {
        Self {
            slots: self.slots.min(other.slots),
            cpu_millis: self.cpu_millis.min(other.cpu_millis),
            memory_mb: self.memory_mb.min(other.memory_mb),
            storage_mb: self.storage_mb.min(other.storage_mb),
            gpu: self.gpu.min(other.gpu),
        }
    }

    /// How many times `needed` fits into this capacity.
    pub fn fit_count(&self, needed: &Self) -> u64 {
        let kinds = [
            (u64::from(self.slots), u64::from(needed.slots)),
            (self.cpu_millis, needed.cpu_millis),
            (self.memory_mb, needed.memory_mb),
            (self.storage_mb, needed.storage_mb),
            (u64::from(self.gpu), u64::from(needed.gpu)),
        ];
        kinds.into_iter().filter_map(|(available, needed)| available.checked_div(needed)).min().unwrap_or(u64::MAX)
    }

    /// Whether `needed` fits into this capacity.
    pub fn can_hold(&self, needed: &Self) -> bool {
        self.slots >= needed.slots
            && self.cpu_millis >= needed.cpu_millis
            && self.memory_mb >= needed.memory_mb
            && self.storage_mb >= needed.storage_mb
            && self.gpu >= needed.gpu
    }
}

/// A request to drain a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// Chosen by the requester. A repeated request with the same nonce changes nothing.
    pub nonce: u128,
    /// Who asked for the drain. If it was the worker's own agent, the drain ends with the agent's session.
    pub by: Caller,
    pub at: Millis,
    /// The time at which the remaining attempts are evicted. If `None`, they may run to completion.
    pub deadline: Option<Millis>,
    /// Whether live attempts are being evicted.
    pub requeue: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    pub id: WorkerId,
    pub state: WorkerState,
    pub session: SessionId,
    /// Past sessions, newest last, at most 16. They prevent a late command from opening one of these sessions again.
    pub past_sessions: Vec<SessionId>,
    /// The newest stream number of the session; 0 if there was no stream yet.
    pub stream: u64,
    /// The node that holds the worker's stream; `None` if there is no stream.
    pub gateway: Option<NodeId>,
    /// The total capacity, including `used`.
    pub capacity: Capacity,
    /// The part of the capacity that live attempts hold.
    pub used: Capacity,
    /// Labels, for constraints.
    pub labels: BTreeMap<String, String>,
    pub version: String,
    /// For example `x86_64`.
    pub architecture: String,
    pub kernel: String,
    pub hostname: String,
    /// Boot id of its machine.
    pub boot_id: String,
    /// The provider that created the worker; `None` if it enrolled by itself.
    pub provider: Option<String>,
    /// When the first session was opened.
    pub registered_at: Millis,
    /// When the current session was opened.
    pub opened_at: Millis,
    /// If set, the worker is drained: it gets no new jobs, even after it reconnects or its agent restarts, until the
    /// drain is ended.
    pub drain: Option<Drain>,
    /// When the worker was permanently removed.
    pub removed_at: Option<Millis>,
    /// The success rate of the newest attempts in thousandths: 1,000 if all succeeded, 0 if all failed. It is a moving
    /// average in which the newest attempt weighs an eighth.
    pub success_rate: u16,
    /// The worker's recent losses of sessions and attempts ([`crate::flapping`]).
    pub flaps: Flaps,
    /// If set, the worker gets no jobs for a while because it has flapped too often.
    pub set_aside: Option<SetAside>,
    #[serde(with = "trailer")]
    pub extensions: RowExtensions<Self>,
}

row_fields!(Worker {
    /// The worker runs only the jobs of this team.
    1, level 5, pub TEAM: String => team;
    /// The time at which the cluster lost contact with a worker that has live attempts: when its stream broke, or when
    /// a cluster outage began. If the attempts are lost, their usage is counted only up to this time.
    2, level 5, pub(crate) SILENT_SINCE: Millis => silent_since;
    /// A new capacity that the agent has reported while an exclusive attempt occupied the whole worker. It takes effect
    /// when that attempt ends.
    3, level 6, pub(crate) NEXT_CAPACITY: Capacity => next_capacity;
    4, level 7, pub(crate) PLANNED_DRAIN: PlannedDrain;
    /// Why an administrator has drained the worker, or plans to.
    5, level 7, pub DRAIN_REASON: String => drain_reason;
    /// When the first attempt failed quickly since the last one succeeded.
    6, level 7, pub(crate) FAILING_SINCE: Millis => failing_since;
    /// The newest jobs that failed quickly here and then succeeded elsewhere, oldest first.
    7, level 7, pub(crate) FAILURE_FLAPS: Vec<FailureFlap> => failure_flaps;
    8, level 8, pub REPAIR: Repair => repair;
});

impl Worker {
    /// How long the row of a removed worker is kept: seven days, as long as finished jobs are kept by default. Its
    /// identity stays revoked for ever.
    pub const RETENTION_MS: u64 = 7 * 24 * 3_600_000;
    /// Maximum number of removed workers whose rows are kept.
    pub const MAX_REMOVED: usize = 1_000;

    /// When the worker was removed. `None` if it was not removed or still has live attempts; its row must then be kept.
    pub fn deletable_since(&self) -> Option<Millis> {
        self.removed_at.filter(|_| self.state == WorkerState::Terminated)
    }

    /// The highest value of [`Worker::success_rate`], and the value of a new worker.
    pub const MAX_SUCCESS_RATE: u16 = 1_000;

    /// Updates [`Worker::success_rate`] when an attempt ends. The average reflects roughly the last twenty attempts.
    /// Only exit code 0 counts as a success. Do not call this for an end that says nothing about the worker.
    pub(crate) fn record_result(&mut self, succeeded: bool) {
        let kept = u32::from(self.success_rate.min(Self::MAX_SUCCESS_RATE)) * 7;
        // Round towards the newest result, so that the average can reach 0 and 1,000 again.
        let recent = if succeeded { (kept + u32::from(Self::MAX_SUCCESS_RATE)).div_ceil(8) } else { kept / 8 };
        self.success_rate = u16::try_from(recent).unwrap_or(Self::MAX_SUCCESS_RATE);

        if succeeded {
            self.extensions.remove(Self::FAILING_SINCE);
        }
    }

    /// Records the loss of a session or an attempt that began at `began`. If the worker has had too many losses, starts
    /// or extends the period in which it gets no new jobs, and returns that period.
    pub(crate) fn record_loss(
        &mut self,
        loss: Loss,
        began: Millis,
        now: Millis,
        policy: SetAsidePolicy,
    ) -> Option<SetAside> {
        let set_aside = self.flaps.record(self.set_aside, loss, (began, now), policy)?;
        self.set_aside = Some(set_aside);
        Some(set_aside)
    }

    pub fn session_ref(&self) -> SessionRef {
        SessionRef { worker: self.id, session: self.session }
    }

    /// The properties that the worker's agent has reported.
    pub fn info(&self) -> AgentInfo {
        let Self { capacity, labels, version, architecture, kernel, hostname, boot_id, provider, .. } = self.clone();
        let capacity = self.next_capacity().unwrap_or(capacity);
        AgentInfo { capacity, labels, version, architecture, kernel, hostname, boot_id, provider }
    }

    /// The capacity that live attempts do not hold.
    pub fn free(&self) -> Capacity {
        self.capacity.minus(&self.used)
    }

    /// Whether the worker may get jobs.
    pub fn takes_jobs(&self) -> bool {
        self.is_serving() && self.set_aside.is_none()
    }

    /// Whether the worker has a stream and is not drained.
    pub fn is_serving(&self) -> bool {
        matches!(self.state, WorkerState::Ready | WorkerState::Busy)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's id, which is never reused.
    pub id: NodeId,
    /// The address that the node last reported, as host:port. A hint: it may be out of date.
    pub address: String,
    /// Grows with each start of the node, and so identifies the newest reported address.
    pub start_counter: u64,
    /// SHA-256 of its public key (SubjectPublicKeyInfo).
    pub key: [u8; 32],
    pub version: String,
    /// The feature level that the node last reported.
    pub feature_level: u32,
    /// When the node enrolled.
    pub joined_at: Millis,
    /// When the node was permanently removed. Its requests are refused from then on.
    pub removed_at: Option<Millis>,
    /// The member that this one replaced, and the nonce of that request.
    pub replaces: Option<(NodeId, [u8; 16])>,
    /// The member that replaced this one. A replaced member is also removed.
    pub replaced_by: Option<NodeId>,
}

/// The cluster itself: one row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    /// The DER certificate of the CA with which the cluster was founded. It never changes: [`crate::ca`] has the later
    /// CAs.
    pub ca_bundle: Vec<Vec<u8>>,
    /// The feature level that every member can read.
    pub feature_level: u32,
    /// The next node id to hand out.
    pub next_node_id: NodeId,
    /// The weights by which the scheduler chooses among workers.
    pub weights: Weights,
    /// The policy for withholding jobs from workers that keep losing sessions or attempts.
    pub set_aside: SetAsidePolicy,
    /// The time of the last disaster recovery, in which one member continued alone after all others were lost
    /// ([`crate::command::Command::Recover`]).
    pub recovered_at: Option<Millis>,
    #[serde(with = "trailer")]
    pub extensions: RowExtensions<Self>,
}

row_fields!(Cluster {
    1, level 6, pub(crate) BACKFILL: Backfill => backfill;
    2, level 6, pub(crate) HALF_LIFE_MS: u64 => half_life_ms;
});

/// An enrollment token. The state stores only the hash of its secret, never the secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub id: TokenId,
    pub role: Role,
    /// SHA-256 of the secret.
    pub secret_hash: [u8; 32],
    pub created_by: Caller,
    pub created_at: Millis,
    pub expires_at: Millis,
    /// How many enrollments the token allows.
    pub uses: u32,
    /// How many enrollments have used the token. Each has a [`TokenUse`] row.
    pub used: u32,
    pub revoked_at: Option<Millis>,
    pub used_up_at: Option<Millis>,
    #[serde(with = "trailer")]
    pub extensions: RowExtensions<Self>,
}

row_fields!(Token {
    1, level 5, pub BINDING: TokenBinding => binding;
});

impl Token {
    /// How long a token is kept after it has become invalid: seven days. During this time, a caller that missed the
    /// answer to its request may repeat it, and an administrator can see what happened to the token.
    pub const RETENTION_MS: u64 = 7 * 24 * 3_600_000;

    pub fn retained_until(&self) -> Millis {
        let invalid_since = [self.revoked_at, self.used_up_at].into_iter().flatten().fold(self.expires_at, Millis::min);
        invalid_since.plus(Self::RETENTION_MS)
    }
}

/// One use of a token. A repeated request with the same nonce and key succeeds again; with another key it is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    /// Chosen by the enrolling caller, which stores it on disk before it sends the request.
    pub nonce: [u8; 16],
    /// SHA-256 of the caller's public key.
    pub key: [u8; 32],
    /// The identity that was issued.
    pub issued: Caller,
}

/// A node, agent or user to which a certificate was issued.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub caller: Caller,
    /// SHA-256 of the public key.
    pub key: [u8; 32],
    /// When the identity was registered.
    pub issued_at: Millis,
    /// When the identity was revoked. Its requests are refused from then on.
    pub revoked_at: Option<Millis>,
    #[serde(with = "trailer")]
    pub extensions: RowExtensions<Self>,
}

row_fields!(Identity {
    /// The team of the token with which an agent has enrolled.
    1, level 5, pub TEAM: String => team;
});

impl Identity {
    pub(crate) fn new(caller: Caller, key: [u8; 32], issued_at: Millis) -> Self {
        Self { caller, key, issued_at, revoked_at: None, extensions: RowExtensions::default() }
    }
}

/// How long a removed job or pipeline is still recognised by its idempotency key: seven days. Clusters below feature
/// level 3 forget the key of a job after an hour, and that of a pipeline at once.
pub const IDEMPOTENCY_KEY_TTL_MS: u64 = 7 * 24 * 3_600_000;

/// The record of a removed job. It is kept for a while, so that a repeated submission of the job is recognised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    pub owner: Caller,
    pub idempotency_key: Option<String>,
    pub digest: [u8; 32],
    /// When the tombstone expires.
    pub until: Millis,
}

/// What an agent reports about its worker when it opens a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInfo {
    pub capacity: Capacity,
    /// Labels, for constraints.
    pub labels: BTreeMap<String, String>,
    pub version: String,
    /// For example `x86_64`.
    pub architecture: String,
    pub kernel: String,
    pub hostname: String,
    /// Boot id of its machine.
    pub boot_id: String,
    /// The provider that created the worker.
    pub provider: Option<String>,
}

/// A worker together with one of its sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionRef {
    pub worker: WorkerId,
    /// The agent process.
    pub session: SessionId,
}
