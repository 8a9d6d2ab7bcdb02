//! Templates: pipeline files with a name and versions. The core stores their source without parsing it.

use serde::{Deserialize, Serialize};

use crate::{
    ids::{Caller, Millis},
    more::More,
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
    pub more: More,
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
    /// The version of a template that runs for `owner`: the `pinned` one, or else the newest. An administrator follows
    /// only versions that an administrator put, because any user may put one.
    #[must_use]
    pub fn version_for(&self, owner: Caller, template: &str, pinned: Option<u32>) -> Option<&TemplateVersion> {
        self.template_versions(template).rev().find(|version| match pinned {
            Some(pinned) => version.version == pinned,
            None => is_trusted(version, owner),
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
            |version: &&TemplateVersion| version.at <= schedule.put_at || is_trusted(version, schedule.owner);
        self.version_for(schedule.owner, template, pinned).filter(is_chosen).or_else(|| {
            // Earlier releases accepted a template that only users had put. Such a schedule keeps the version it was put with.
            let mut versions = self.template_versions(template).rev();
            versions.find(|version| version.at < schedule.put_at).filter(|_| pinned.is_none() && schedule.is_legacy())
        })
    }
}

fn is_trusted(version: &TemplateVersion, owner: Caller) -> bool {
    !matches!(owner, Caller::Admin(_)) || matches!(version.by, Caller::Admin(_))
}
