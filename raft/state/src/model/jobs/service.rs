//! Services: containers, such as a database, that run beside a job and share its network.
//!
//! A service belongs to a worker, not to an attempt. A pool orders a worker with the job's [`Containers`], and the
//! worker's agent enrolls only when all ports accept connections. So the scheduler treats services like a part of the
//! image. Such a worker runs one job, and its services end with it.
//!
//! ```text
//! JobServices ── OrderWorker ──► WorkerServices ── the worker fails or is released ──► ServiceOutput of the job
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    format::{
        codec,
        extensions::Extensions,
        invalid::{InvalidField, check, is_plain_text, truncate},
    },
    model::{files::Digest, ids::JobId},
};

pub const SERVICES_LEVEL: u32 = 8;
pub const DEFAULT_MEMORY_MB: u64 = 1_024;
const MAX_SERVICES: usize = 4;
/// Leaves space for a prefix in the name of a Kubernetes container.
const MAX_NAME_BYTES: usize = 40;
/// Engines reject a container with less than 6 MiB.
const MEMORY_RANGE_MB: std::ops::RangeInclusive<u64> = 8..=(1 << 20);
/// With this bound, the services of a job fit into one row.
const MAX_ENCODED_BYTES: usize = 3_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The host name at which the job reaches the service.
    pub name: String,
    pub image: String,
    /// The job starts when this TCP port accepts connections.
    pub port: u16,
    pub env: BTreeMap<String, String>,
    /// The arguments of the image's entrypoint. If empty, the image's own apply.
    pub command: Vec<String>,
    pub memory_mb: u64,
    pub extensions: Extensions,
}

/// The containers of a worker. A job runs only on a worker with the job's containers, and workers with equal containers
/// are expected to fail alike.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Containers<'a> {
    /// `None`: the pool's own image, or no container at all.
    pub image: Option<&'a str>,
    pub services: &'a [Service],
    pub anonymous: AnonymousPulls,
}

/// The images of a worker that are pulled without their registry's secret, because the job's owner may not use it. A
/// pool's own image is never among them: an administrator has chosen it for all jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnonymousPulls(
    /// Bit 0 is the job's image. The services follow in their order.
    pub u8,
);

impl AnonymousPulls {
    pub fn has_image(self) -> bool {
        self.0 & 1 != 0
    }

    pub fn has_service(self, index: usize) -> bool {
        self.0 & (2 << index) != 0
    }

    /// `None` if no image is pulled anonymously.
    pub fn non_empty(self) -> Option<Self> {
        (self.0 != 0).then_some(self)
    }
}

/// What the indexes need to know about a job's services. It is small, because each task has a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicesSummary {
    pub hash: u64,
    pub memory_mb: u64,
}

impl ServicesSummary {
    /// `None` if there are no services.
    pub fn of(services: &[Service]) -> Option<Self> {
        (!services.is_empty())
            .then(|| Self { hash: xxh3_64(&codec::encode_row(&services)), memory_mb: total_memory_mb(services) })
    }
}

/// The row with the services of a job or an array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobServices {
    pub services: Vec<Service>,
    pub extensions: Extensions,
}

/// The row with the services of a provisioned worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkerServices {
    pub services: Vec<Service>,
    /// The job that was assigned to the worker.
    pub job: Option<JobId>,
    pub extensions: Extensions,
}

/// The row that locates the last output of an attempt's services: a small [bundle](crate::files) with a file for each.
/// If the attempt does not exist yet, the output is that of a worker that failed to start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceOutput {
    pub digest: Digest,
    pub extensions: Extensions,
}

pub fn total_memory_mb(services: &[Service]) -> u64 {
    services.iter().fold(0, |total, service| total.saturating_add(service.memory_mb))
}

/// Checks a job's services, which must be sorted by name.
///
/// # Errors
/// Names the first invalid field.
pub fn check_services(services: &[Service]) -> Result<(), InvalidField> {
    check(services.len() <= MAX_SERVICES, "services", "at most 4 services")?;
    check(services.is_sorted_by(|a, b| a.name < b.name), "services", "different names, in alphabetical order")?;

    for (index, service) in services.iter().enumerate() {
        service.check()?;
        if let Some(other) = services[..index].iter().find(|other| other.port == service.port) {
            let expected = format!("another port than that of {}, because services share one network", other.name);
            return check(false, &format!("services.{}.port", service.name), &expected);
        }
    }

    check(codec::encoded_len(&services) <= MAX_ENCODED_BYTES, "services", "at most 3,000 bytes in all")
}

impl Service {
    fn check(&self) -> Result<(), InvalidField> {
        let path = format!("services.{}", truncate(&self.name, MAX_NAME_BYTES).escape_debug());
        let expected_name = "a host name other than localhost: 1 to 40 lower-case letters, digits and hyphens, \
                             with a letter first and no hyphen last";
        check(is_host_name(&self.name), &path, expected_name)?;

        let field = |name: &str| format!("{path}.{name}");
        check(is_plain_text(&self.image, 512), &field("image"), "an image, such as postgres:17")?;
        check(self.port > 0, &field("port"), "1 to 65535")?;
        check(MEMORY_RANGE_MB.contains(&self.memory_mb), &field("memory"), "8MiB to 1TiB")?;
        check(self.command.iter().all(|word| !word.contains('\0')), &field("command"), "arguments without NUL")?;

        for (name, value) in &self.env {
            // Every supported version of Kubernetes accepts such a name.
            let is_name = name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
            let field = field(&format!("env.{}", truncate(name, MAX_NAME_BYTES).escape_debug()));
            check(is_name, &field, "a name of letters, digits, _, . and -, with a letter or _ first")?;
            check(!value.contains('\0'), &field, "a value without NUL")?;
        }
        Ok(())
    }
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.bytes().all(is_allowed)
        && !name.ends_with('-')
        && name != "localhost"
}
