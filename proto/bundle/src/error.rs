//! Errors, grouped by how callers handle them.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Each message is complete, and is meant for the user.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An invalid pattern, name or tar. Retrying does not help.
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
    /// An error of the caller's reader or writer.
    #[error(transparent)]
    Stream(#[from] io::Error),
}

impl Error {
    /// Whether the disk is full or the user's quota is exhausted.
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
