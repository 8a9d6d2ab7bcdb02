//! Commands for templates.

use crate::{
    apply::{Context, Result},
    command::{PutTemplate, RemoveByName, validate::stored_body},
    format::{extensions::Extensions, invalid::check},
    model::{
        access::ACCESS_LEVEL,
        events::Event,
        ids::Caller,
        outcome::{Outcome, Refusal},
        provider::name_key,
        schedule::{TRACKING_LEVEL, check_name},
        spec::Body,
        template::{Edition, MAX_TEMPLATES, MAX_VERSIONS, Template, TemplateVersion},
    },
    state::State,
};

/// Maximum size of a template, and of the job or pipeline that a schedule submits: 1.5 MiB.
const MAX_FILE_BYTES: u64 = 3 << 19;

impl State {
    /// Adds a version of a template, unless the newest one is the same.
    pub(in crate::apply) fn put_template(&mut self, context: Context, put: &PutTemplate) -> Result {
        check_name(&put.name)?;
        check_file(&put.file)?;
        let newest = self.templates.get(&name_key(&put.name)).map_or(0, |template| template.newest);
        let has_capacity = || self.templates.len() < MAX_TEMPLATES || self.templates().count() < MAX_TEMPLATES;
        check(self.template(&put.name).is_some() || has_capacity(), "name", "at most 10,000 templates")?;
        let fixed_team = self.template(&put.name).map(|template| ("template", template.team()));
        let team = self.checked_team(put.extensions.get(PutTemplate::TEAM)?, fixed_team)?;

        // An unchanged file adds no version, unless the caller's runs would ignore the newest version because of its
        // author. An administrator can thus approve a user's file by putting it again.
        let last = self.template_versions(&put.name).next_back();
        let caller_runs_newest =
            || self.version_for(context.caller, &put.name, None).is_some_and(|file| file.version == newest);
        let dialect = put.extensions.get(PutTemplate::CURRENT_DIALECT)?;
        let second_version = put.extensions.get(PutTemplate::SECOND_VERSION)?;
        let with_edition = |file: TemplateVersion| {
            file.with(TemplateVersion::CURRENT_DIALECT, &dialect).with(TemplateVersion::SECOND_VERSION, &second_version)
        };
        if let Some(last) = last.filter(|last| last.digest == put.digest).cloned()
            && (self.feature_level() < TRACKING_LEVEL || caller_runs_newest())
        {
            // If the same file has now been validated by newer rules, mark the stored version accordingly.
            let is_newer = Edition::from_marks(dialect, second_version) > last.edition();
            if is_newer && let Some(template) = self.template(&put.name).cloned() {
                self.write_template(template, with_edition(last));
            }
            return Ok(Outcome::TemplatePut { version: newest, existing: true });
        }

        let version = newest.saturating_add(1);
        let file = TemplateVersion {
            version,
            by: context.caller,
            at: self.stamp(),
            digest: put.digest,
            file: put.file.clone(),
            extensions: Extensions::default(),
        };

        let mut extensions = Extensions::default();
        if self.feature_level() >= ACCESS_LEVEL {
            // If the owner has left the template's team, the caller becomes the owner, so that the old owner cannot
            // read later versions.
            let is_still_in_team =
                |owner: &Caller| team.as_ref().is_none_or(|team| self.is_in_team((*owner).into(), team));
            let owner = self.template_owner(&put.name).filter(is_still_in_team).unwrap_or(context.caller);
            extensions = extensions.with(Template::OWNER, &owner);
        }

        self.write_template(
            Template { name: put.name.clone(), newest: version, extensions }.with(Template::TEAM, &team),
            with_edition(file),
        );
        if let Some(old) = version.checked_sub(MAX_VERSIONS) {
            self.delete_version(&put.name, old);
        }
        self.emit(&Event::TemplatePut { name: put.name.clone(), version, by: context.caller });
        Ok(Outcome::TemplatePut { version, existing: false })
    }

    pub(in crate::apply) fn remove_template(
        &mut self,
        context: Context,
        RemoveByName { name, extensions: _ }: &RemoveByName,
    ) -> Result {
        if self.template(name).is_none() {
            return Err(Refusal::Unknown { object: format!("template {name}") });
        }

        self.delete_template(name);
        self.emit(&Event::TemplateRemoved { name: name.clone(), by: context.caller });
        Ok(Outcome::Done)
    }
}

pub(in crate::apply) fn check_file(file: &Body) -> Result<()> {
    stored_body(file, "file")?;
    let len = match file {
        Body::Inline(bytes) => bytes.len() as u64,
        Body::Payload { len, .. } => *len,
    };
    Ok(check((1..=MAX_FILE_BYTES).contains(&len), "file", "1 byte to 1.5 MiB")?)
}
