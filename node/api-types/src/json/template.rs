//! Templates and their versions.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{role_and_id, text, time};

/// A version of a template.
#[derive(Debug, Serialize, ToSchema)]
pub struct Template {
    /// The template's name.
    pub name: String,
    /// The number of the version.
    pub version: u32,
    /// Who created this version, as `role/id`.
    pub by: Option<String>,
    /// The name of the user in `by`.
    pub by_name: Option<String>,
    /// When this version was created.
    pub at: Option<String>,
    /// The team of the template and its runs. Under private rights, only its members read and run the template.
    pub team: Option<String>,
}

view! {
    /// A version of a template with its file.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct TemplateFile from response: &v1::GetTemplateResponse {
        /// The version.
        #[serde(flatten)]
        pub template: Template = Template::from(&response.template.clone().unwrap_or_default()),
        /// The text of the pipeline file.
        pub file: String,
        /// The template's parameters.
        pub params: Vec<Param> = response.params.iter().map(Param::from).collect(),
        /// All versions that are kept, newest first.
        pub versions: Vec<Template> = response.versions.iter().map(Template::from).collect(),
    }
}

view! {
    /// A parameter of a pipeline file.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = TemplateParam)]
    pub struct Param from param: &v1::TemplateParam {
        /// Its name.
        pub name: String,
        /// `string`, `int`, `bool`, `duration` or `size`.
        #[serde(rename = "type")]
        pub kind: String = param.r#type.clone(),
        /// The parameter's description.
        pub description: Option<String> = text(&param.description),
        /// The default value; null: the parameter is required.
        pub default: Option<String>,
        /// The allowed values; empty: any value of the type.
        pub one_of: Vec<String>,
    }
}

/// The result of creating or updating a template.
#[derive(Debug, Serialize, ToSchema)]
pub struct PutTemplate {
    /// The template's name.
    pub name: String,
    /// The number of the version.
    pub version: u32,
    /// Whether the newest version already had the same source.
    pub existing: bool,
    /// Warnings about problems that may keep the template from running, and about effects on schedules.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

/// A template, a pool or a team that was removed.
#[derive(Debug, Serialize, ToSchema)]
pub struct Removed {
    /// Its name.
    pub name: String,
    /// The schedules and templates that depended on it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

impl From<&v1::Template> for Template {
    fn from(template: &v1::Template) -> Self {
        let v1::Template { name, version, by, at_ms, team } = template;
        Self {
            name: name.clone(),
            version: *version,
            by: by.as_ref().map(role_and_id),
            by_name: super::name(by.as_ref()),
            at: time(*at_ms),
            team: text(team),
        }
    }
}
