//! `TemplateService`: pipeline files with a name and versions.

use std::collections::BTreeSet;

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::{templates, users::with_team};
use hodei_proto::v1::{
    GetTemplateRequest, GetTemplateResponse, ListTemplatesRequest, ListTemplatesResponse, Position, PutTemplateRequest,
    PutTemplateResponse, RemoveTemplateRequest, RemoveTemplateResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    command::{Command, PutTemplate, RemoveByName},
    extensions::Extensions,
    outcome::Outcome,
    spec::Body,
    template::{DIALECT_LEVEL, Edition, SECOND_VERSION_LEVEL},
};
use sha2::{Digest as _, Sha256};
use tonic::Status;

use crate::{
    api::{Call, request::privacy::may_read_about},
    audit,
    definitions::{
        self, Remark,
        templates::{check_read, file, find},
    },
    describe, error,
};

#[derive(Clone)]
pub struct Templates {
    handle: Handle,
}

impl Templates {
    pub fn new(handle: Handle) -> Self {
        Self { handle }
    }

    /// Adds a version of a template. The file is validated as far as possible without parameter values.
    #[boxed]
    pub async fn put_template(&self, call: Call, request: PutTemplateRequest) -> Result<PutTemplateResponse, Status> {
        let PutTemplateRequest { name, file, team } = request;
        let View { state, .. } = call.view(&self.handle, false).await?;
        let file_warnings =
            definitions::check_template(&state, &file, Edition::at_level(state.feature_level())).await?;

        let mut extensions = with_team(Extensions::default(), PutTemplate::TEAM, &team)?;
        if state.feature_level() >= DIALECT_LEVEL {
            extensions = extensions.with(PutTemplate::CURRENT_DIALECT, &());
        }
        if state.feature_level() >= SECOND_VERSION_LEVEL {
            extensions = extensions.with(PutTemplate::SECOND_VERSION, &());
        }
        let file_warnings: Vec<_> =
            file_warnings.iter().map(|(_, phrase)| format!("template {name} {phrase}")).collect();
        let put = PutTemplate {
            name: name.clone(),
            digest: Sha256::digest(&file).into(),
            file: Body::Inline(file.into_bytes()),
            extensions,
        };

        match call.commit(&self.handle, Command::PutTemplate(Box::new(put))).await? {
            (Outcome::TemplatePut { version, existing }, position) => {
                let changes = self.warnings(call, &name, &state, &position).await;
                let warnings = changes.into_iter().chain(file_warnings).collect::<BTreeSet<_>>().into_iter().collect();
                Ok(PutTemplateResponse { version, existing, position: Some(position), warnings })
            }
            (other, _) => Err(error::internal(format!("unexpected outcome of storing a template: {other:?}"))),
        }
    }

    async fn warnings(&self, call: Call, name: &str, before: &State, position: &Position) -> Vec<String> {
        let is_shown = |remark: &Remark| may_read_about(before, call.viewer(), remark.noun, &remark.name);
        definitions::warnings_about(&self.handle, before, position, Some(name), is_shown).await
    }

    /// Lists the newest version of each template.
    #[boxed]
    pub async fn list_templates(&self, call: Call, _: ListTemplatesRequest) -> Result<ListTemplatesResponse, Status> {
        let View { state, position } = call.view(&self.handle, false).await?;
        let newest = |name: &str| Some(templates::template(&state, name, state.template_versions(name).next_back()?));
        let mut templates: Vec<_> = state.templates().filter_map(|template| newest(&template.name)).collect();
        templates.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ListTemplatesResponse { templates, position: Some(describe::position(position)) })
    }

    /// A version of a template with its file.
    #[boxed]
    pub async fn get_template(&self, call: Call, request: GetTemplateRequest) -> Result<GetTemplateResponse, Status> {
        let View { state, position } = call.view(&self.handle, false).await?;
        let (name, _) = templates::template_and_version(&request.name)?;
        audit::record_object(|| Some(name.to_owned()));
        check_read(&state, call.viewer(), name)?;

        let template = templates::template(&state, name, find(&state, &request.name)?);
        let file = file(&self.handle, &state, &request.name).await?;
        Ok(GetTemplateResponse {
            template: Some(template),
            params: definitions::params(&file).await?,
            file,
            versions: state
                .template_versions(name)
                .rev()
                .map(|version| templates::template(&state, name, version))
                .collect(),
            position: Some(describe::position(position)),
        })
    }

    /// Removes a template with all versions.
    #[boxed]
    pub async fn remove_template(
        &self,
        call: Call,
        request: RemoveTemplateRequest,
    ) -> Result<RemoveTemplateResponse, Status> {
        let name = request.name;
        let command = Command::RemoveTemplate(RemoveByName { name: name.clone(), extensions: Extensions::default() });
        let View { state, .. } = call.view(&self.handle, false).await?;
        let (_, position) = call.commit(&self.handle, command).await?;
        let warnings = self.warnings(call, &name, &state, &position).await;
        Ok(RemoveTemplateResponse { position: Some(position), warnings })
    }
}
