//! Installs the agent binary in a volume of the engine.
//!
//! All workers share the volume, which is named after the binary's hash. It is filled by uploading an archive to a
//! *loader*: a container that mounts the volume writable and is never started. The loader has the volume's name.
//! Container names are unique, so the loader is also a lock: one call fills the volume while the others wait. A
//! restarted node removes the loader that it left behind.
//!
//! The archive ends with the file `complete`. A volume without this file is filled again.

use std::{
    collections::HashMap,
    env::consts::ARCH,
    fmt, io,
    path::Path,
    process,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bollard::{
    errors::Error,
    models::{ContainerCreateBody, ContainerInspectResponse, HostConfig, Mount},
    query_parameters::{
        ContainerArchiveInfoOptionsBuilder, CreateContainerOptionsBuilder, ListVolumesOptionsBuilder,
        RemoveContainerOptionsBuilder, RemoveVolumeOptions,
    },
};
use bytes::Bytes;
use hodei_common::container::DATA_PARENT_VARIABLE;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::{
    api_error::ApiError,
    client::{CALL_TIMEOUT, Client, POLL_INTERVAL, UPLOAD_TIMEOUT},
    container::agent_mount,
};
use crate::{Failure, FailureKind, Owner};

/// The volume's name, without the hash.
pub(super) const VOLUME_PREFIX: &str = "hodei-agent-";
/// The volume's mount point in workers.
pub(super) const DIRECTORY: &str = "/.hodei-agent";
/// The agent's file name in the volume.
pub(super) const BINARY: &str = "hodei-agent";
/// The last file of the archive.
const COMPLETE: &str = "complete";
/// The label that marks agent volumes, and the loader containers through which they are filled.
pub(super) const LABEL: &str = "hodei.agent";
/// The label that records which provider created a loader container.
const PROVIDER_LABEL: &str = "hodei.agent.provider";
/// The label that records which run of the node's process created a loader container.
const INCARNATION_LABEL: &str = "hodei.agent.life";
/// A loader container counts as abandoned after this time, which is longer than any upload of the agent can take.
const STALE_LOADER_AGE: Duration = UPLOAD_TIMEOUT.saturating_add(CALL_TIMEOUT);

/// A statically linked agent binary for the engine's architecture.
#[derive(Clone)]
pub struct Agent {
    binary: Bytes,
    volume: String,
    creates_data_parent: bool,
    /// Why the binary cannot run in images, if it cannot.
    defect: Option<Failure>,
}

impl Agent {
    pub fn new(binary: impl Into<Bytes>) -> Self {
        let binary = binary.into();
        let hash: String = Sha256::digest(&binary).iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        // The binary may be for another architecture, so it cannot be asked.
        let creates_data_parent = memchr::memmem::find(&binary, DATA_PARENT_VARIABLE.as_bytes()).is_some();
        Self { binary, volume: format!("{VOLUME_PREFIX}{hash}"), creates_data_parent, defect: None }
    }

    /// Reads an agent from a file. Blocking.
    ///
    /// A dynamically linked agent is unusable, but only [`Agent::check`] rejects it. If this function failed, the node
    /// could not build the provider. Nothing would then remove failed workers, and they would fill the pool.
    pub fn read(path: &Path) -> io::Result<Self> {
        let binary = std::fs::read(path)?;
        if !is_dynamically_linked(&binary) {
            return Ok(Self::new(binary));
        }

        let advice = format!(
            "{} is linked dynamically, but images need a static agent. Take the agent from a release, or install it with \
             `RUSTFLAGS=-Ctarget-feature=+crt-static cargo install --force --locked --target {ARCH}-unknown-linux-gnu --git URL \
             hodei-agent`. Then restart the node",
            path.display()
        );
        Ok(Self { defect: Some(Failure::new(FailureKind::AgentFailed, advice)), ..Self::new(Bytes::new()) })
    }

    /// Fails with [`FailureKind::AgentFailed`] if the agent cannot run in images. Jobs then fail instead of waiting for
    /// the engine.
    pub fn check(&self) -> Result<(), Failure> {
        self.defect.clone().map_or(Ok(()), Err)
    }

    pub(super) fn volume(&self) -> &str {
        &self.volume
    }

    /// Whether the agent knows [`DATA_PARENT_VARIABLE`]. Those before 0.8.0 do not.
    pub(super) fn creates_data_parent(&self) -> bool {
        self.creates_data_parent
    }

    fn archive(&self) -> io::Result<Bytes> {
        let mut archive = tar::Builder::new(Vec::with_capacity(self.binary.len() + 4096));
        for (name, mode, content) in [(BINARY, 0o755, &*self.binary), (COMPLETE, 0o644, &[])] {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(mode);
            archive.append_data(&mut header, name, content)?;
        }
        archive.into_inner().map(Bytes::from)
    }
}

/// Whether a 64-bit ELF file is dynamically linked, that is, has a program header that names an interpreter.
pub(crate) fn is_dynamically_linked(binary: &[u8]) -> bool {
    const PT_INTERP: usize = 3;
    let read_le = |offset: usize, len: usize| {
        let bytes = binary.get(offset..offset.checked_add(len)?)?;
        Some(bytes.iter().rev().fold(0_usize, |number, byte| number << 8 | usize::from(*byte)))
    };

    if !binary.starts_with(b"\x7fELF\x02\x01") {
        return false;
    }

    // The ELF header's e_phoff, e_phentsize and e_phnum locate the program headers.
    let Some(table) = read_le(32, 8) else { return false };
    let Some(entry_size) = read_le(54, 2) else { return false };
    let Some(count) = read_le(56, 2) else { return false };
    let header_type = |index: usize| read_le(table.checked_add(index * entry_size)?, 4);
    (0..count).any(|index| header_type(index) == Some(PT_INTERP))
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Agent").field(&self.volume).finish()
    }
}

/// Identifies who created a loader container. The incarnation changes when the node restarts.
#[derive(Clone, Debug)]
pub(super) struct LoaderOwner {
    provider: String,
    incarnation: String,
}

impl LoaderOwner {
    pub(super) fn new(owner: &Owner) -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            provider: format!("{}/{}", owner.cluster, owner.provider),
            incarnation: format!("{}/{}", process::id(), since.as_nanos()),
        }
    }

    fn labels(&self) -> HashMap<String, String> {
        let labels = [(LABEL, "true"), (PROVIDER_LABEL, &self.provider), (INCARNATION_LABEL, &self.incarnation)];
        labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    }

    /// Whether this provider created the loader container before a restart, so that its upload will never finish.
    fn has_abandoned(&self, loader: &ContainerInspectResponse) -> bool {
        let labels = loader.config.as_ref().and_then(|config| config.labels.as_ref());
        let label = |name: &str| labels.and_then(|labels| labels.get(name));
        label(PROVIDER_LABEL) == Some(&self.provider) && label(INCARNATION_LABEL) != Some(&self.incarnation)
    }
}

/// Ensures that the shared volume that `container` mounts contains the agent binary.
///
/// The binary is uploaded through a *loader*: a temporary container of `image` that mounts the volume writable. The
/// loader has a fixed name, so only one call at a time can create it, and the other calls wait.
pub(super) async fn install(
    client: &Client,
    agent: &Agent,
    loader_owner: &LoaderOwner,
    container: &str,
    image: &str,
) -> Result<(), Failure> {
    let mut awaited_loader = None;
    let mut waiting_since = Instant::now();

    while !is_installed(client, agent, container).await? {
        match create_loader(client, agent, loader_owner, image).await {
            Ok(loader) => {
                let upload_result = fill(client, agent, &loader).await;
                remove(client, &loader).await?;
                // The loader may be gone, because any call that finds the volume complete removes it.
                upload_result.or_else(ApiError::ignore_not_found)?;
                remove_unused(client, agent).await;
            }
            // Another call has a loader. Wait for its upload, unless the loader was abandoned.
            Err(error) if error.is_conflict() => {
                let loader = client.inspect(&agent.volume).await?;
                let is_abandoned = loader.as_ref().is_some_and(|loader| loader_owner.has_abandoned(loader));
                let loader_id = loader.and_then(|loader| loader.id);
                if is_abandoned && let Some(abandoned_id) = &loader_id {
                    remove(client, abandoned_id).await?;
                    continue;
                }

                // Measure how long the same loader has existed, and remove it once no upload can still be running.
                if loader_id != awaited_loader {
                    awaited_loader = loader_id;
                    waiting_since = Instant::now();
                } else if waiting_since.elapsed() > STALE_LOADER_AGE
                    && let Some(stale) = awaited_loader.take()
                {
                    remove(client, &stale).await?;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }

    // A complete volume needs no loader. If one remains, its creator has died or is about to remove it.
    match client.inspect(&agent.volume).await?.and_then(|loader| loader.id) {
        Some(loader) => remove(client, &loader).await,
        None => Ok(()),
    }
}

/// Creates the loader and returns its id. Fails with a conflict if a loader already exists.
async fn create_loader(
    client: &Client,
    agent: &Agent,
    loader_owner: &LoaderOwner,
    image: &str,
) -> Result<String, ApiError> {
    let mount = Mount { read_only: Some(false), ..agent_mount(agent) };
    let body = ContainerCreateBody {
        image: Some(image.to_owned()),
        entrypoint: Some(vec![BINARY.to_owned()]),
        labels: Some(loader_owner.labels()),
        host_config: Some(HostConfig { mounts: Some(vec![mount]), ..HostConfig::default() }),
        ..ContainerCreateBody::default()
    };

    let options = CreateContainerOptionsBuilder::default().name(&agent.volume).build();
    let loader = client.call(CALL_TIMEOUT, client.docker.create_container(Some(options), body)).await?;
    Ok(loader.id)
}

/// Uploads the agent, unless another call has done so since the last check.
async fn fill(client: &Client, agent: &Agent, loader: &str) -> Result<(), ApiError> {
    if is_installed(client, agent, loader).await? {
        return Ok(());
    }
    let archive = agent.archive().map_err(|err| Error::IOError { err })?;
    client.upload(loader, DIRECTORY, archive).await
}

/// Whether the volume has the marker file `complete` and a binary of the right size. The marker alone is not enough,
/// because a power loss can truncate the binary.
async fn is_installed(client: &Client, agent: &Agent, container: &str) -> Result<bool, ApiError> {
    for (name, size) in [(COMPLETE, 0), (BINARY, agent.binary.len())] {
        let options = ContainerArchiveInfoOptionsBuilder::default().path(&format!("{DIRECTORY}/{name}")).build();
        match client.call(CALL_TIMEOUT, client.docker.get_container_archive_info(container, Some(options))).await {
            Ok(file) if usize::try_from(file.size) == Ok(size) => {}
            Ok(_) => return Ok(false),
            Err(error) if error.is_not_found() => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

async fn remove(client: &Client, loader: &str) -> Result<(), Failure> {
    let options = RemoveContainerOptionsBuilder::default().v(true).build();
    let removed = client.call(CALL_TIMEOUT, client.docker.remove_container(loader, Some(options))).await;
    match removed {
        // A conflict means that another call is already removing the loader.
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Removes the unused volumes of other agent binaries. A provider that still needs one recreates it.
async fn remove_unused(client: &Client, agent: &Agent) {
    let filters = HashMap::from([("label", vec![LABEL]), ("dangling", vec!["true"])]);
    let options = ListVolumesOptionsBuilder::default().filters(&filters).build();
    let Ok(unused) = client.call(CALL_TIMEOUT, client.docker.list_volumes(Some(options))).await else { return };
    for volume in unused.volumes.into_iter().flatten().filter(|volume| volume.name != agent.volume) {
        remove_volume(client, &volume.name).await;
    }
}

/// Removes a volume that no container uses.
pub(super) async fn remove_volume(client: &Client, name: &str) {
    if let Err(error) = client.call(CALL_TIMEOUT, client.docker.remove_volume(name, None::<RemoveVolumeOptions>)).await
    {
        tracing::debug!(volume = name, error = %Failure::from(error), "cannot remove an agent volume");
    }
}
