//! The address of an engine, and the errors of connecting to it.

use std::{io, os::unix::fs::MetadataExt as _, path::Path, path::PathBuf};

use nix::unistd::{Gid, Group, User, geteuid};

use super::{api_error::ApiError, kind::is_loopback, remote::Remote};
use crate::{Failure, FailureKind};

#[derive(Clone, Debug)]
pub enum Endpoint {
    /// A Unix socket on this machine.
    Socket(PathBuf),
    /// A TCP port, usually on another machine.
    Remote(Remote),
}

impl Endpoint {
    pub fn is_local(&self) -> bool {
        match self {
            Self::Socket(_) => true,
            Self::Remote(remote) => is_loopback(&remote.address),
        }
    }

    /// Converts a connection error into a failure that names the endpoint.
    pub(super) fn explain(&self, error: ApiError) -> Failure {
        let endpoint = match self {
            Self::Socket(path) if error.cause == Some(io::ErrorKind::PermissionDenied) => return forbidden(path),
            Self::Socket(path) => path.display().to_string(),
            Self::Remote(remote) => remote.address.clone(),
        };
        let failure = Failure::from(error);
        Failure::new(failure.kind, format!("the engine at {endpoint}: {}", failure.message))
    }
}

/// The failure for a socket that this process may not open. It names the group that the user must join.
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
