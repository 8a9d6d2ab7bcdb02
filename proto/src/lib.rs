//! The messages and services between clients, agents and nodes, generated from `proto/hodei/v1/*.proto`. Conversion to
//! and from the core's types is in `node/api-types/src/convert`, so that the core does not depend on this crate.

pub mod history;
pub mod packed;
pub mod script;

/// Messages, clients and servers of package `hodei.v1`.
#[allow(missing_docs, unused_qualifications, clippy::all, reason = "generated code")]
pub mod v1 {
    #[warn(unused_qualifications, clippy::all)]
    mod log_batch;
    pub use log_batch::LogBatch;

    tonic::include_proto!("hodei.v1");

    // Messages with secrets have their own `Debug`, which leaves the secrets out.

    impl std::fmt::Debug for PutSecretRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("PutSecretRequest").field("id", &self.id).field("name", &self.name).finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for SecretValue {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("SecretValue").field("name", &self.name).field("env", &self.env).finish_non_exhaustive()
        }
    }

    impl std::fmt::Debug for EnrollResponse {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("EnrollResponse").field("identity", &self.identity).finish_non_exhaustive()
        }
    }
}

/// The request of a unary RPC. Except for aliases, no two RPCs for clients share a request type, so the type selects
/// the RPC.
pub trait Rpc: prost::Message {
    /// The message that answers the request.
    type Response: prost::Message + Default + 'static;
    /// `/hodei.v1.SERVICE/METHOD`.
    const PATH: &'static str;
}

/// Like [`Rpc`], for a server-streaming RPC.
pub trait StreamRpc: prost::Message {
    type Response: prost::Message + Default + 'static;
    const PATH: &'static str;
}

include!(concat!(env!("OUT_DIR"), "/rpcs.rs"));

/// The encoded `FileDescriptorSet` of all files, for gRPC reflection and for the test that checks every RPC.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/hodei_descriptor.bin"));

/// The size limit of a gRPC message, in bytes. A Raft message holds at most one batch of log entries, or one larger
/// entry.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The reason in [`v1::CancelAttempt`] for a gang member that is stopped because another member has ended the round
/// (the gang's joint attempt). The stopped member still returns its outputs.
pub const ROUND_ENDED: &str = "another rank has ended the round";

/// The reasons in [`v1::CancelAttempt`] for an attempt whose job is requeued. Released programs match these strings, so
/// they must not change.
pub mod requeue {
    pub const DRAINED: &str = "its worker is drained";
    pub const WORKER_UNUSABLE: &str = "its worker cannot run jobs";
    pub const NO_CAPACITY: &str = "its worker has no free capacity";
    /// A prefix, followed by the id of the preempting job.
    pub const PREEMPTED: &str = "it is preempted for job ";

    /// Whether `reason` means that the job is requeued.
    pub fn is_reason(reason: &str) -> bool {
        [DRAINED, WORKER_UNUSABLE, NO_CAPACITY].contains(&reason) || reason.starts_with(PREEMPTED)
    }
}

/// The worker label that names the GPU model.
pub const GPU_LABEL: &str = "hodei.gpu";
