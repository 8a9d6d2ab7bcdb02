//! Converts templates.

use hodei_proto::v1;
use hodei_state::{
    State,
    template::{Template, TemplateVersion},
};

use super::{
    from_proto::FieldError,
    to_proto::{ms, named_identity},
};

pub fn template(state: &State, name: &str, version: &TemplateVersion) -> v1::Template {
    let TemplateVersion { version, by, at, .. } = version;
    let team = state.template(name).and_then(Template::team).unwrap_or_default();
    v1::Template { name: name.to_owned(), version: *version, by: Some(named_identity(state, by)), at_ms: ms(*at), team }
}

/// Parses `NAME` or `NAME@VERSION`.
pub fn template_and_version(text: &str) -> Result<(&str, Option<u32>), FieldError> {
    let Some((name, version)) = text.split_once('@') else { return Ok((text, None)) };
    let version =
        version.parse().map_err(|_| FieldError::new("template", "NAME or NAME@VERSION, such as release@3"))?;
    Ok((name, Some(version)))
}
