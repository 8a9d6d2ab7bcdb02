//! Templates: pipeline files with a name and versions. The core stores their source without parsing it.

use serde::{Deserialize, Deserializer, Serialize};

use super::{
    ids::{Caller, Millis},
    spec::Body,
};
use crate::format::more::{Field, More};

pub const MAX_TEMPLATES: usize = 10_000;
/// How many of its newest versions a template keeps.
pub const MAX_VERSIONS: u32 = 100;

/// The row of a template. A row without versions is what is left of a removed template.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    pub name: String,
    /// The number of its newest version.
    pub newest: u32,
    #[serde(deserialize_with = "Template::deserialize_more")]
    pub more: More<1>,
}

impl Template {
    /// Who put the first version, which may no longer be kept. Level 4.
    pub(crate) const OWNER: Field<Caller> = Field::new(1, "owner");

    fn deserialize_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<More<1>, D::Error> {
        More::deserialize_checked(deserializer, &[&Self::OWNER])
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateVersion {
    /// 1, 2, 3 …
    pub version: u32,
    pub by: Caller,
    /// When that was.
    pub at: Millis,
    /// SHA-256 of the file.
    pub digest: [u8; 32],
    pub file: Body,
    pub more: More,
}
