//! What can go wrong, in the kinds that callers treat differently.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Each message is complete, and is meant for the user.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A pattern, a name or a tar that is refused. Trying again does not help.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    TooLarge(String),
    #[error("the bundle is damaged: {0}")]
    Damaged(String),
    #[error("{} changed or disappeared while it was packed", .0.display())]
    Changed(PathBuf),
    #[error("cannot {action} {}: {error}", path.display())]
    File { action: &'static str, path: PathBuf, error: io::Error },
    /// From the reader or writer that the caller gave.
    #[error(transparent)]
    Stream(#[from] io::Error),
}

impl Error {
    /// The disk or the user's quota is full.
    pub fn is_no_space(&self) -> bool {
        let (Self::File { error, .. } | Self::Stream(error)) = self else { return false };
        matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
    }

    pub(crate) fn file(action: &'static str, path: &Path, error: impl Into<io::Error>) -> Self {
        Self::File { action, path: path.to_owned(), error: error.into() }
    }

    pub(crate) fn damaged(reason: &str) -> Self {
        Self::Damaged(reason.to_owned())
    }
}
