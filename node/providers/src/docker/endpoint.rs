//! Where an engine is, and what to do if this process may not use it.

use std::{io, os::unix::fs::MetadataExt as _, path::Path, path::PathBuf};

use nix::unistd::{Gid, Group, User, geteuid};

use super::{kind::is_loopback, refusal::Refusal, remote::Remote};
use crate::{Failure, FailureKind};

#[derive(Clone, Debug)]
pub enum Endpoint {
    /// On this machine, at a Unix socket.
    Socket(PathBuf),
    /// Behind a port, usually of another machine.
    Remote(Remote),
}

impl Endpoint {
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            Self::Socket(_) => true,
            Self::Remote(remote) => is_loopback(&remote.address),
        }
    }

    /// The failure to connect, with the endpoint's name.
    pub(super) fn explain(&self, refusal: Refusal) -> Failure {
        let at = match self {
            Self::Socket(path) if refusal.cause == Some(io::ErrorKind::PermissionDenied) => return forbidden(path),
            Self::Socket(path) => path.display().to_string(),
            Self::Remote(remote) => remote.address.clone(),
        };
        let failure = Failure::from(refusal);
        Failure::new(failure.kind, format!("the engine at {at}: {}", failure.words))
    }
}

/// Names the group that this process's user must be in.
fn forbidden(socket: &Path) -> Failure {
    let group = socket.metadata().map(|socket| Gid::from_raw(socket.gid()));
    let group = group.map(|id| Group::from_gid(id).ok().flatten().map_or_else(|| id.to_string(), |group| group.name));
    let user = User::from_uid(geteuid()).ok().flatten().map_or_else(|| geteuid().to_string(), |user| user.name);
    let advice = match group {
        Ok(group) => format!(
            "add the user {user} to the group {group} and restart the node; any member of that group can become root on \
             this machine"
        ),
        Err(error) => error.to_string(),
    };
    Failure::new(FailureKind::NotAllowed, format!("{}: permission denied: {advice}", socket.display()))
}
