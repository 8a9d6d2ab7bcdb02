//! The agent's binary in a volume of the engine.
//!
//! All workers share the volume, which is named after the binary's hash. It is filled by an archive that is uploaded to a
//! *loader*: a container that has the volume writable and is never started. The loader's name is the volume's, and an engine
//! has each name once, so only one call at a time fills the volume; the others wait. A restarted node removes the loader that it
//! left behind. The archive ends with the file `complete`. A volume without this file is filled again.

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
    models::{ContainerCreateBody, ContainerInspectResponse, HostConfig},
    query_parameters::{
        ContainerArchiveInfoOptionsBuilder, CreateContainerOptionsBuilder, ListVolumesOptionsBuilder,
        RemoveContainerOptionsBuilder, RemoveVolumeOptions,
    },
};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::{
    client::{CALL_TIMEOUT, Client, POLL_INTERVAL, UPLOAD_TIMEOUT},
    container::agent_mount,
    refusal::Refusal,
};
use crate::{Failure, FailureKind, Owner};

/// Where workers have the volume.
pub(super) const DIRECTORY: &str = "/.hodei-agent";
/// The agent in it.
pub(super) const BINARY: &str = "hodei-agent";
/// The last file of the archive.
const COMPLETE: &str = "complete";
/// On volumes and loaders.
pub(super) const LABEL: &str = "hodei.agent";
/// The provider that made a loader, and the life of its node.
const MAKER: &str = "hodei.agent.provider";
const LIFE: &str = "hodei.agent.life";
/// A loader that is older than an upload can take was left behind.
const STALE_LOADER_AGE: Duration = UPLOAD_TIMEOUT.saturating_add(CALL_TIMEOUT);

/// A static agent for the engine's architecture.
#[derive(Clone)]
pub struct Agent {
    binary: Bytes,
    volume: String,
    /// Why it cannot run in images.
    defect: Option<Failure>,
}

impl Agent {
    #[must_use]
    pub fn new(binary: impl Into<Bytes>) -> Self {
        let binary = binary.into();
        let hash: String = Sha256::digest(&binary).iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        Self { binary, volume: format!("hodei-agent-{hash}"), defect: None }
    }

    /// Reads an agent from a file. Blocking.
    ///
    /// A dynamically linked agent fails [`Agent::check`] instead of this call: its provider must still be able to remove workers, or
    /// the failed ones would fill the pool.
    pub fn read(path: &Path) -> io::Result<Self> {
        let binary = std::fs::read(path)?;
        if !needs_libraries(&binary) {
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

    /// Fails with [`FailureKind::AgentFailed`] if the agent cannot run in images. Jobs then fail instead of waiting for the engine.
    pub fn check(&self) -> Result<(), Failure> {
        self.defect.clone().map_or(Ok(()), Err)
    }

    pub(super) fn volume(&self) -> &str {
        &self.volume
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

/// Whether a 64-bit ELF file names an interpreter, as programs do that load libraries.
pub(crate) fn needs_libraries(binary: &[u8]) -> bool {
    const INTERPRETER: u32 = 3;
    let number = |at: usize, len: usize| {
        let bytes = binary.get(at..at.checked_add(len)?)?;
        Some(bytes.iter().rev().fold(0_usize, |number, byte| number << 8 | usize::from(*byte)))
    };
    let find = || {
        let table = number(32, 8)?;
        let size = number(54, 2)?;
        let count = number(56, 2)?;
        let mut kinds = (0..count).map(|index| number(table.checked_add(index * size)?, 4));
        kinds.find_map(|kind| (kind? == INTERPRETER as usize).then_some(()))
    };
    binary.starts_with(b"\x7fELF\x02\x01") && find().is_some()
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Agent").field(&self.volume).finish()
    }
}

/// The creator of a loader: a provider, in one run of its node.
#[derive(Clone, Debug)]
pub(super) struct LoaderOwner {
    provider: String,
    life: String,
}

impl LoaderOwner {
    pub(super) fn new(owner: &Owner) -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            provider: format!("{}/{}", owner.cluster, owner.provider),
            life: format!("{}/{}", process::id(), since.as_nanos()),
        }
    }

    fn labels(&self) -> HashMap<String, String> {
        let labels = [(LABEL, "true"), (MAKER, &self.provider), (LIFE, &self.life)];
        labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    }

    /// Whether the loader was made by this provider in an earlier life: nobody fills the volume any more.
    fn has_left(&self, loader: &ContainerInspectResponse) -> bool {
        let labels = loader.config.as_ref().and_then(|config| config.labels.as_ref());
        let label = |name: &str| labels.and_then(|labels| labels.get(name));
        label(MAKER) == Some(&self.provider) && label(LIFE) != Some(&self.life)
    }
}

/// Makes sure that the agent lies in the volume of `container`, which was made from `image`.
pub(super) async fn install(
    client: &Client,
    agent: &Agent,
    maker: &LoaderOwner,
    container: &str,
    image: &str,
) -> Result<(), Failure> {
    let mut seen = None;
    let mut since = Instant::now();
    while !is_installed(client, agent, container).await? {
        let body = ContainerCreateBody {
            image: Some(image.to_owned()),
            entrypoint: Some(vec![BINARY.to_owned()]),
            labels: Some(maker.labels()),
            host_config: Some(HostConfig { mounts: Some(vec![agent_mount(agent, false)]), ..HostConfig::default() }),
            ..ContainerCreateBody::default()
        };
        let options = CreateContainerOptionsBuilder::default().name(&agent.volume).build();
        match client.call(CALL_TIMEOUT, client.docker.create_container(Some(options), body)).await {
            Ok(loader) => {
                let filled = fill(client, agent, &loader.id).await;
                remove(client, &loader.id).await?;
                // Another call removes the loader once the volume is full.
                filled.or_else(Refusal::unless_gone)?;
                remove_unused(client, agent).await;
            }
            Err(refusal) if refusal.is_conflict() => {
                let loader = client.inspect(&agent.volume).await?;
                let was_left = loader.as_ref().is_some_and(|loader| maker.has_left(loader));
                let loader = loader.and_then(|loader| loader.id);
                if let Some(left) = loader.as_ref().filter(|_| was_left) {
                    remove(client, left).await?;
                    continue;
                }
                if loader != seen {
                    (seen, since) = (loader, Instant::now());
                } else if let Some(left) = seen.take_if(|_| since.elapsed() > STALE_LOADER_AGE) {
                    remove(client, &left).await?;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
    // A full volume needs no loader. If there is one, the node that made it has died, or is about to remove it.
    match client.inspect(&agent.volume).await?.and_then(|loader| loader.id) {
        Some(left) => remove(client, &left).await,
        None => Ok(()),
    }
}

/// Uploads the agent, unless another call has done so since this one looked.
async fn fill(client: &Client, agent: &Agent, loader: &str) -> Result<(), Refusal> {
    if is_installed(client, agent, loader).await? {
        return Ok(());
    }
    let archive = agent.archive().map_err(|err| Error::IOError { err })?;
    client.upload(loader, DIRECTORY, archive).await
}

/// The size counts too: if the engine's machine lost power, the last file can be there without the content of the first.
async fn is_installed(client: &Client, agent: &Agent, container: &str) -> Result<bool, Refusal> {
    for (name, size) in [(COMPLETE, 0), (BINARY, agent.binary.len())] {
        let options = ContainerArchiveInfoOptionsBuilder::default().path(&format!("{DIRECTORY}/{name}")).build();
        match client.call(CALL_TIMEOUT, client.docker.get_container_archive_info(container, Some(options))).await {
            Ok(file) if usize::try_from(file.size) == Ok(size) => {}
            Ok(_) => return Ok(false),
            Err(refusal) if refusal.is_missing() => return Ok(false),
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(true)
}

async fn remove(client: &Client, loader: &str) -> Result<(), Failure> {
    let options = RemoveContainerOptionsBuilder::default().v(true).build();
    let removed = client.call(CALL_TIMEOUT, client.docker.remove_container(loader, Some(options))).await;
    match removed {
        // Another call is removing it.
        Err(refusal) if !refusal.is_missing() && !refusal.is_conflict() => Err(refusal.into()),
        _ => Ok(()),
    }
}

/// Removes the volumes of other agents that no container uses. If one is still wanted, it is made and filled again.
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
    if let Err(refusal) =
        client.call(CALL_TIMEOUT, client.docker.remove_volume(name, None::<RemoveVolumeOptions>)).await
    {
        tracing::debug!(volume = name, error = %Failure::from(refusal), "cannot remove an agent volume");
    }
}
