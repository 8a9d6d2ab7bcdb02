//! Templates: pipeline files with a name and versions. The core stores their source without parsing it.

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{RowExtensions, row_fields},
    model::{
        ids::{Caller, Millis},
        spec::Body,
    },
};

/// From this feature level on, each new version records the dialect in which its file is parsed.
pub const DIALECT_LEVEL: u32 = 5;
pub const MAX_TEMPLATES: usize = 10_000;
/// How many of its newest versions a template keeps.
pub const MAX_VERSIONS: u32 = 100;

/// The row of a template. A removed template keeps this row, but has no versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    pub name: String,
    /// The number of its newest version.
    pub newest: u32,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Template {
    /// The user who put the first version. It is recorded here, because old versions are deleted.
    1, level 4, pub(crate) OWNER: Caller;
    2, level 5, pub TEAM: String => team;
});

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateVersion {
    /// Starts at 1.
    pub version: u32,
    pub by: Caller,
    /// When the version was put.
    pub at: Millis,
    /// SHA-256 of the file.
    pub digest: [u8; 32],
    pub file: Body,
    pub extensions: RowExtensions<Self>,
}

row_fields!(TemplateVersion {
    /// The file was validated in the current dialect, so parsing never falls back to the dialect of release 0.3.0.
    1, level 5, pub CURRENT_DIALECT: () => current_dialect;
});
