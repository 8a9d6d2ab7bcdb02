//! Templates: pipeline files with a name and versions. The core stores their source without parsing it.

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{RowExtensions, row_fields},
    model::{
        ids::{Caller, Millis},
        spec::Body,
    },
};

/// From this feature level on, each new template version records which revision of the pipeline file syntax it uses.
pub const DIALECT_LEVEL: u32 = 5;
/// From this feature level on, a pipeline file that is put needs no `version` to follow the rules of version 2.
pub const SECOND_VERSION_LEVEL: u32 = 9;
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
    /// The user who created the template. The first version names this user too, but old versions are deleted.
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
    /// The file was validated with the current pipeline file syntax, so the parser must not fall back to the syntax of
    /// release 0.3.0.
    1, level 5, pub CURRENT_DIALECT: () => current_dialect;
    /// The file follows the rules of version 2, whether or not it says so.
    2, level 9, pub SECOND_VERSION: () => second_version;
});

impl TemplateVersion {
    pub fn edition(&self) -> Edition {
        Edition::from_marks(self.current_dialect(), self.second_version())
    }
}

/// The rules by which the file of a template or a schedule is read. A file keeps them until it is put again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Edition {
    /// As [`Self::Release8`], but the file may also have the syntax of release 0.3.0.
    Release3,
    /// A file without `version` has version 1.
    Release8,
    #[default]
    Current,
}

impl Edition {
    /// The edition by which a file is checked and run if it is put at this feature level.
    pub fn at_level(level: u32) -> Self {
        if level >= SECOND_VERSION_LEVEL { Self::Current } else { Self::Release8 }
    }

    pub(crate) fn from_marks(current_dialect: Option<()>, second_version: Option<()>) -> Self {
        second_version.map(|()| Self::Current).or(current_dialect.map(|()| Self::Release8)).unwrap_or(Self::Release3)
    }
}
