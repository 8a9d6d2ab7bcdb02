//! Reads and writes the rows of templates.

use crate::model::{
    access::Rights,
    ids::Caller,
    provider::name_key,
    schedule::{Schedule, TRACKING_LEVEL},
    template::{Template, TemplateVersion},
};
use crate::state::State;

impl State {
    pub fn template(&self, name: &str) -> Option<&Template> {
        self.templates.get(&name_key(name)).filter(|_| self.template_versions(name).next().is_some())
    }

    /// All templates, in no particular order.
    pub fn templates(&self) -> impl Iterator<Item = &Template> {
        self.templates.iter().filter_map(|(_, template)| self.template(&template.name))
    }

    /// The versions of a template that are kept, oldest first.
    pub fn template_versions(&self, name: &str) -> impl DoubleEndedIterator<Item = &TemplateVersion> {
        let key = name_key(name);
        self.template_versions.range((key, 0)..=(key, u32::MAX)).map(|(_, version)| version)
    }

    pub(crate) fn write_template(&mut self, template: Template, version: TemplateVersion) {
        let key = name_key(&template.name);
        self.template_versions.put((key, version.version), version, &mut self.dirty);
        self.templates.put(key, template, &mut self.dirty);
    }

    pub(crate) fn delete_template(&mut self, name: &str) {
        let versions: Vec<_> = self.template_versions(name).map(|version| version.version).collect();
        for version in versions {
            self.delete_version(name, version);
        }

        // From this level on, the template's row stays, so that its version numbers are never reused.
        if self.feature_level() < TRACKING_LEVEL {
            self.templates.remove(&name_key(name), &mut self.dirty);
        }
    }

    pub(crate) fn delete_version(&mut self, name: &str, version: u32) {
        self.template_versions.remove(&(name_key(name), version), &mut self.dirty);
    }

    /// The user who put the first version of a template.
    pub fn template_owner(&self, name: &str) -> Option<Caller> {
        let recorded = self.template(name)?.extensions.stored(Template::OWNER);
        recorded.or_else(|| self.template_versions(name).next().map(|oldest| oldest.by))
    }

    /// Whether the schedules of `owner` pick up a version automatically. Versions by the owner or an administrator
    /// always qualify. Versions by other users qualify only under shared rights, and never for an administrator's
    /// schedules.
    fn is_followed(&self, version: &TemplateVersion, owner: Caller) -> bool {
        let is_trusted = version.by == owner || matches!(version.by, Caller::Admin(_));
        is_trusted || (!matches!(owner, Caller::Admin(_)) && self.rights() == Rights::Shared)
    }

    /// The version of a template that a schedule of `owner` runs: the `pinned` version, or else the newest version
    /// whose author the owner trusts (see `is_followed`).
    pub fn version_for(&self, owner: Caller, template: &str, pinned: Option<u32>) -> Option<&TemplateVersion> {
        self.template_versions(template).rev().find(|version| match pinned {
            Some(pinned) => version.version == pinned,
            None => self.is_followed(version, owner),
        })
    }

    /// Like [`State::version_for`], but also handles schedules that were stored by earlier releases.
    pub fn scheduled_version(
        &self,
        schedule: &Schedule,
        template: &str,
        pinned: Option<u32>,
    ) -> Option<&TemplateVersion> {
        // Below level 4, a template that is removed and created again reuses its version numbers, so a pinned number
        // may name another file by now. Accept a version only if it predates the schedule or has a trusted author.
        let is_trusted =
            |version: &&TemplateVersion| version.at <= schedule.put_at || self.is_followed(version, schedule.owner);
        let version = self.version_for(schedule.owner, template, pinned).filter(is_trusted);
        if version.is_some() || pinned.is_some() || !schedule.is_legacy() {
            return version;
        }

        // Earlier releases accepted a schedule even if no version of the template has a trusted author. Such a schedule
        // keeps the version that was current when the schedule was stored.
        self.template_versions(template).rev().find(|version| version.at < schedule.put_at)
    }
}
