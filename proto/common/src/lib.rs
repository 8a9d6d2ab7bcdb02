//! Code that nodes and agents share, apart from their messages.
//!
//! - Identities: [`role`], [`token`], [`api_key`], [`certificate`], the certificate [`request`], and [`verify`] for the
//!   certificates of nodes.
//! - Connections to nodes: their [`address`], the [`connection`], its [`http2`] settings, the reason if one fails
//!   ([`refusal`]), and when and where to [`retry`].
//! - Timeouts for network outages: [`gap`]. The owners of local TCP [`sockets`].
//! - Small files that must be complete: [`durable`], [`seal`], and [`pem`] for keys and certificates.
//! - The default data directory in a shared home directory: [`machine_dir`]; in a [`container`]. The [`file_lock`] that guards it.
//! - SIGHUP handling: [`hangup`]. Tracking of terminal modes: [`screen`]. The [`duration`] of an option.
//! - Hooks for the simulation: the [`net`], and the threads for [`blocking`] work.
//! - A job's output: the [`checksum`] of its log, the [`mask`] for its secrets, and the messages about a [`service`].
//! - [Failpoints](mod@failpoint) for tests.
//!
//! The core of the state uses only [`role`], [`gpu`], [`VALUES_REFUSED`], [`LACKS_HEALTH`],
//! [`disk_for_files`] and [`mod@failpoint`].
//! Everything else but [`retry`] needs the feature `full`.

#[cfg(feature = "full")]
pub mod address;
#[cfg(feature = "full")]
pub mod api_key;
#[cfg(feature = "full")]
pub mod background;
#[cfg(feature = "full")]
pub mod base32;
#[cfg(feature = "full")]
pub mod blocking;
#[cfg(feature = "full")]
pub mod certificate;
#[cfg(feature = "full")]
pub mod checksum;
#[cfg(feature = "full")]
pub mod connection;
#[cfg(feature = "full")]
pub mod container;
#[cfg(feature = "full")]
pub mod durable;
#[cfg(feature = "full")]
pub mod duration;
pub mod failpoint;
#[cfg(feature = "full")]
pub mod file_lock;
#[cfg(feature = "full")]
pub mod gap;
pub mod gpu;
#[cfg(feature = "full")]
pub mod hangup;
#[cfg(feature = "full")]
pub mod http2;
#[cfg(feature = "full")]
pub mod machine_dir;
#[cfg(feature = "full")]
pub mod mask;
#[cfg(feature = "full")]
pub mod net;
#[cfg(feature = "full")]
pub mod pem;
#[cfg(feature = "full")]
pub mod refusal;
#[cfg(feature = "full")]
pub mod request;
pub mod retry;
pub mod role;
#[cfg(feature = "full")]
pub mod screen;
#[cfg(feature = "full")]
pub mod seal;
#[cfg(feature = "full")]
pub mod service;
#[cfg(feature = "full")]
pub mod sockets;
#[cfg(feature = "full")]
pub mod token;
#[cfg(feature = "full")]
pub mod verify;

/// The variable in which `--here` and `sbatch` name the Unix user who has submitted a job.
pub const SUBMITTER_VARIABLE: &str = "HODEI_SUBMIT_USER";

/// The prefix of the message for a job that ran, but is reported as `could_not_start` because it wrote invalid values.
pub const VALUES_REFUSED: &str = "the job ran, but its $HODEI_VALUES was refused";

/// The prefix of what an agent says it lacks while its health check has not passed. The check's last line follows.
pub const LACKS_HEALTH: &str = "a passing health check: ";

/// The prefix of what an agent says it lacks while a process survives SIGKILL. The job's id follows.
pub const LACKS_EXIT: &str = "the exit of a process that survives SIGKILL, of job ";

/// The prefix of the message of an attempt that counts as lost because the health check after it has failed.
pub const EXCUSED_BY_HEALTH_CHECK: &str = "the job failed, and so did the worker's health check: ";

/// The disk space that a worker needs for a job's files: their unpacked size plus the largest bundle, which stays on
/// disk while it is unpacked.
pub const fn disk_for_files(largest_download: u64, unpacked: u64) -> u64 {
    largest_download.saturating_add(unpacked)
}

/// Returns the SHA-256 of `bytes`.
#[cfg(feature = "full")]
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    use sha2::Digest as _;
    sha2::Sha256::digest(bytes).into()
}
