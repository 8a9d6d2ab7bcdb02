//! Reads and writes the rows of templates.

use super::State;
use crate::{
    provider::name_key,
    schedule::TRACKING_LEVEL,
    template::{Template, TemplateVersion},
};

impl State {
    #[must_use]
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
        versions.into_iter().for_each(|version| self.delete_version(name, version));
        // The row remembers the last version, so that no number is used twice.
        if self.feature_level() < TRACKING_LEVEL {
            self.templates.remove(&name_key(name), &mut self.dirty);
        }
    }

    pub(crate) fn delete_version(&mut self, name: &str, version: u32) {
        self.template_versions.remove(&(name_key(name), version), &mut self.dirty);
    }
}
