//! Gives a container the directories that its agent and its jobs write to.
//!
//! An upload costs the engine about half as much time as a whole `docker run`. So an agent that runs as root creates its
//! data directory itself.

use std::io;

use bollard::models::ContainerInspectResponse;
use bytes::Bytes;
use hodei_common::container::DATA_PARENT_VARIABLE;

use super::{
    Settings,
    client::Client,
    mounts::{self, Mount},
};
use crate::{Failure, FailureKind, WorkerSpec, spec::HIDDEN_DATA_DIRECTORY};

/// The parent of the agent's data directory.
pub(super) fn data_directory(settings: &Settings, spec: &WorkerSpec) -> &'static str {
    spec.data_directory(settings.mounts.iter().map(Mount::target))
}

/// Uploads what the agent of a container that has not started cannot create.
pub(super) async fn prepare(
    client: &Client,
    settings: &Settings,
    spec: &WorkerSpec,
    container: &ContainerInspectResponse,
) -> Result<(), Failure> {
    let volumes = mounts::own_volumes(client, &settings.mounts).await?;
    if volumes.is_empty() && creates_data_directory(container) {
        return Ok(());
    }

    let archive = writable_directories(data_directory(settings, spec), &volumes)
        .map_err(|error| Failure::new(FailureKind::Refused, error.to_string()))?;
    Ok(client.upload(container.id.as_deref().unwrap_or_default(), "/", archive).await?)
}

/// Asks the container, because a node of another release may have created it.
fn creates_data_directory(container: &ContainerInspectResponse) -> bool {
    let Some(config) = &container.config else { return false };
    let user = config.user.as_deref().unwrap_or_default();
    let is_root = matches!(user.split(':').next(), Some("" | "0" | "root"));

    let mut names = config.env.iter().flatten().filter_map(|variable| variable.split('=').next());
    is_root && names.any(|name| name == DATA_PARENT_VARIABLE)
}

/// A tar archive that makes `data_directory` and the mount points of `volumes` writable for all users, because the
/// agent runs as the image's user. It also links the [`HIDDEN_DATA_DIRECTORY`] to `data_directory`, if they differ.
fn writable_directories(data_directory: &str, volumes: &[&str]) -> io::Result<Bytes> {
    let header = |entry_type, mode| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(entry_type);
        header.set_size(0);
        header.set_mode(mode);
        header
    };
    let [data, hidden] = [data_directory, HIDDEN_DATA_DIRECTORY].map(|path| path.trim_start_matches('/'));

    let mut archive = tar::Builder::new(Vec::new());
    for (path, mode) in volumes.iter().map(|path| (*path, 0o777)).chain([(data, 0o1777)]) {
        archive.append_data(&mut header(tar::EntryType::Directory, mode), path, io::empty())?;
    }
    if data != hidden {
        archive.append_link(&mut header(tar::EntryType::Symlink, 0o777), hidden, data)?;
    }
    archive.into_inner().map(Bytes::from)
}
