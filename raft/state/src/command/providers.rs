//! The larger commands about providers, pools and provisioned workers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::format::more::More;
use crate::model::{
    ids::{NodeId, WorkerId},
    provider::{PoolFields, Pull},
    registry::Capacity,
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutProvider {
    pub name: String,
    /// The kind of engine.
    pub kind: String,
    /// Settings that depend on the kind.
    pub settings: BTreeMap<String, String>,
    /// The node on whose machine the engine runs; `None`: any node can reach it.
    pub node: Option<NodeId>,
    pub more: More,
}

/// See [`super::Command::PutPool`]. The fields are those of [`crate::provider::Pool`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutPool {
    pub name: String,
    pub providers: Vec<String>,
    pub image: Option<String>,
    pub allowed_images: Vec<String>,
    pub size: Capacity,
    pub labels: BTreeMap<String, String>,
    pub max: u32,
    pub warm: u32,
    pub idle_ms: u64,
    pub jobs_per_worker: u32,
    pub pull: Pull,
    pub more: PoolFields,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantWorker {
    /// The worker's id, made by the leader.
    pub worker: WorkerId,
    /// SHA-256 of the secret by which it enrols.
    pub secret: [u8; 32],
    pub pool: String,
    /// The number of the worker within the pool. It must be the next one.
    pub number: u64,
    pub provider: String,
    /// The image that its jobs name; `None`: the pool's own image.
    pub image: Option<String>,
    /// What it offers to jobs.
    pub size: Capacity,
    pub more: More,
}
