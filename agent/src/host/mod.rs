//! The machine: its clocks, disks, cgroups, users and resources. This layer knows nothing of attempts or nodes.

pub mod blocking_queue;
pub mod cgroup;
pub mod clock;
pub mod container;
pub mod database;
pub mod device_filter;
pub mod disk;
pub mod error;
pub mod function;
pub mod gpu;
pub mod gpu_isolation;
pub mod gpu_usage;
pub mod holder;
pub mod job_dir;
pub mod job_processes;
pub mod keys;
pub mod lifetime;
pub mod metrics;
pub mod pipe;
pub mod procfs;
pub mod reserve;
pub mod shortage;
pub mod slow_mounts;
pub mod socket;
pub mod users;
