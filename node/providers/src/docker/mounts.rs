//! The setting `mounts`: paths of the engine's machine and volumes that every worker gets.
//!
//! The engine creates a missing volume together with the container, for root alone. Such a volume gets a label, and is
//! opened to all users before each start. A volume that an administrator has created keeps its permissions.

use std::{collections::HashMap, path::Path};

use bollard::models::{self, MountType, MountVolumeOptions};

use super::{
    agent,
    client::{CALL_TIMEOUT, Client},
};
use crate::{Failure, spec::HIDDEN_DATA_DIRECTORY};

/// The label of the volumes that Hodei has created.
const LABEL: &str = "hodei.volume";

/// One `SOURCE:TARGET[:ro|:rw]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// An absolute path, or the name of a volume.
    source: String,
    /// An absolute path without redundant parts.
    target: String,
    is_read_only: bool,
}

impl Mount {
    /// Parses a comma-separated list.
    ///
    /// # Errors
    /// What was expected instead of the first invalid entry.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        let mut mounts: Vec<Self> = Vec::new();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let mount = Self::parse(entry).map_err(|expected| format!("{expected}, unlike {entry:?}"))?;
            if mounts.iter().any(|earlier| earlier.target == mount.target) {
                return Err(format!("each target only once, unlike {:?}", mount.target));
            }
            mounts.push(mount);
        }
        Ok(mounts)
    }

    fn parse(entry: &str) -> Result<Self, &'static str> {
        if entry.contains(char::is_control) {
            return Err("no control characters");
        }
        let parts: Vec<_> = entry.split(':').collect();
        let (source, target, is_read_only) = match parts[..] {
            [source, target] | [source, target, "rw"] => (source, target, false),
            [source, target, "ro"] => (source, target, true),
            _ => return Err("SOURCE:TARGET, SOURCE:TARGET:ro or SOURCE:TARGET:rw"),
        };

        if !source.starts_with('/') && !is_volume_name(source) {
            return Err("a source that is an absolute path, or a volume name of two or more characters");
        }
        if source.starts_with(agent::VOLUME_PREFIX) {
            return Err("a volume that Hodei does not use itself");
        }
        Ok(Self { source: source.to_owned(), target: normalize_target(target)?, is_read_only })
    }

    pub(super) fn target(&self) -> &str {
        &self.target
    }

    fn is_volume(&self) -> bool {
        !self.source.starts_with('/')
    }

    pub(super) fn to_api(&self) -> models::Mount {
        // Without `no_copy`, an empty volume would take on the content and permissions of the image's directory.
        let volume_options = self.is_volume().then(|| MountVolumeOptions {
            no_copy: Some(true),
            labels: Some(HashMap::from([(LABEL.to_owned(), "true".to_owned())])),
            ..MountVolumeOptions::default()
        });
        models::Mount {
            typ: Some(if self.is_volume() { MountType::VOLUME } else { MountType::BIND }),
            source: Some(self.source.clone()),
            target: Some(self.target.clone()),
            read_only: Some(self.is_read_only),
            volume_options,
            ..models::Mount::default()
        }
    }
}

fn is_volume_name(name: &str) -> bool {
    name.len() >= 2
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

fn normalize_target(target: &str) -> Result<String, &'static str> {
    let names: Vec<_> = target.split('/').filter(|name| !["", "."].contains(name)).collect();
    if !target.starts_with('/') || names.contains(&"..") {
        return Err("an absolute target without `..`");
    }

    let target = format!("/{}", names.join("/"));
    let reserved = [HIDDEN_DATA_DIRECTORY, agent::DIRECTORY, "/proc"];
    let is_own = names.is_empty() || reserved.iter().any(|directory| Path::new(&target).starts_with(directory));
    if is_own { Err("a target that Hodei does not use itself") } else { Ok(target) }
}

/// The targets of the writable volumes that Hodei has created, relative to the container's root.
pub(super) async fn own_volumes<'a>(client: &Client, mounts: &'a [Mount]) -> Result<Vec<&'a str>, Failure> {
    let mut targets = Vec::new();
    for mount in mounts {
        if !mount.is_volume() || mount.is_read_only {
            continue;
        }
        let volume = client.call(CALL_TIMEOUT, client.docker.inspect_volume(&mount.source)).await?;
        if volume.labels.contains_key(LABEL) {
            targets.push(mount.target.trim_start_matches('/'));
        }
    }
    Ok(targets)
}

/// Whether the engine has rejected a mount, for example because its path is missing.
pub(super) fn is_rejected(failure: &Failure) -> bool {
    failure.message.contains("invalid mount config")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_mount_is_rejected_with_its_reason() {
        for (text, expected) in [
            ("cache", "SOURCE:TARGET"),
            ("cache:/a:rx", "SOURCE:TARGET"),
            ("./data:/a", "a source"),
            (":/a", "a source"),
            ("hodei-agent-00:/a", "a volume that Hodei"),
            ("cache:a", "an absolute target"),
            ("cache:/a/../.hodei-data", "an absolute target"),
            ("cache:/", "a target that Hodei"),
            ("cache://.hodei-data/agent", "a target that Hodei"),
            ("cache:/./.hodei-agent", "a target that Hodei"),
            ("cache:/a, /srv:/a/:ro", "each target only once"),
        ] {
            let error = Mount::parse_list(text).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
        assert_eq!(Mount::parse_list(""), Ok(Vec::new()));
    }

    #[test]
    fn rw_is_the_default() {
        assert_eq!(Mount::parse_list("cache:/a:rw").unwrap(), Mount::parse_list("cache:/a").unwrap());
    }
}
