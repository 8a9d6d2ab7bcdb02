//! Templates: pipeline files with a name and versions. The core stores their source without parsing it.

use serde::{Deserialize, Deserializer, Serialize};

use crate::{
    access::Rights,
    ids::{Caller, Millis},
    more::{Field, More},
    schedule::Schedule,
    spec::Body,
    state::State,
};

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

impl State {
    /// Who put the first version of a template.
    #[must_use]
    pub fn template_owner(&self, name: &str) -> Option<Caller> {
        let recorded = self.template(name)?.more.stored(Template::OWNER);
        recorded.or_else(|| self.template_versions(name).next().map(|oldest| oldest.by))
    }

    /// Whether the schedules of `owner` follow a version. They do not follow that of another user if the owner is an
    /// administrator, or if the rights are not shared.
    fn is_followed(&self, version: &TemplateVersion, owner: Caller) -> bool {
        let is_trusted = version.by == owner || matches!(version.by, Caller::Admin(_));
        is_trusted || (!matches!(owner, Caller::Admin(_)) && self.rights() == Rights::Shared)
    }

    /// The version of a template that runs for `owner`: the `pinned` one, or else the newest one that the owner follows.
    #[must_use]
    pub fn version_for(&self, owner: Caller, template: &str, pinned: Option<u32>) -> Option<&TemplateVersion> {
        self.template_versions(template).rev().find(|version| match pinned {
            Some(pinned) => version.version == pinned,
            None => self.is_followed(version, owner),
        })
    }

    /// As [`State::version_for`], for a stored schedule.
    #[must_use]
    pub fn scheduled_version(
        &self,
        schedule: &Schedule,
        template: &str,
        pinned: Option<u32>,
    ) -> Option<&TemplateVersion> {
        // Below level 4, a removed template starts at version 1 again, so the pinned number may be another file by now.
        let is_chosen =
            |version: &&TemplateVersion| version.at <= schedule.put_at || self.is_followed(version, schedule.owner);
        self.version_for(schedule.owner, template, pinned).filter(is_chosen).or_else(|| {
            // Earlier releases accepted a template that only users had put. Such a schedule keeps the version it was put with.
            let mut versions = self.template_versions(template).rev();
            versions.find(|version| version.at < schedule.put_at).filter(|_| pinned.is_none() && schedule.is_legacy())
        })
    }
}
