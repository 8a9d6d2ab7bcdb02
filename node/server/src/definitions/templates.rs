//! Looks up stored templates.

use hodei_objects::convert::templates;
use hodei_raft::Handle;
use hodei_state::{State, template::TemplateVersion};
use tonic::Status;

use crate::error;

/// The version of a template that a text names: `NAME`, or `NAME@VERSION`.
///
/// # Errors
/// There is no such template or version.
pub fn find<'a>(state: &'a State, text: &str) -> Result<&'a TemplateVersion, Status> {
    let (name, version) = templates::template_and_version(text)?;
    let mut versions = state.template_versions(name).rev();
    let found = versions.find(|one| version.is_none_or(|version| version == one.version));
    found.ok_or_else(|| error::not_found(error::code::UNKNOWN_TEMPLATE, format!("no template {text}")))
}

/// The file of the version that a text names.
///
/// # Errors
/// There is no such template or version.
pub async fn file(handle: &Handle, state: &State, text: &str) -> Result<String, Status> {
    self::text(handle, find(state, text)?).await
}

/// The file of a version.
///
/// # Errors
/// It cannot be read.
pub async fn text(handle: &Handle, version: &TemplateVersion) -> Result<String, Status> {
    let bytes = handle.body(&version.file).await.map_err(error::internal)?;
    String::from_utf8(bytes.to_vec()).map_err(error::internal)
}
