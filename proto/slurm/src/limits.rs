//! The resource limits (`ulimit`) that pass from the submitter to a job, and from `srun` to its tasks.

use nix::sys::resource::{Resource, getrlimit};

/// Jobs and messages list limits in this order, so it must not change.
pub const LIMITS: [Resource; 9] = [
    Resource::RLIMIT_AS,
    Resource::RLIMIT_CORE,
    Resource::RLIMIT_CPU,
    Resource::RLIMIT_DATA,
    Resource::RLIMIT_FSIZE,
    Resource::RLIMIT_MEMLOCK,
    Resource::RLIMIT_NOFILE,
    Resource::RLIMIT_NPROC,
    Resource::RLIMIT_STACK,
];

/// The soft limits of this process. `u64::MAX` means unlimited.
pub fn soft_limits() -> Vec<u64> {
    LIMITS.map(|limit| getrlimit(limit).map_or(u64::MAX, |(soft, _)| soft)).into()
}
