//! Looks up stored templates.

use hodei_api_types::convert::templates;
use hodei_raft::Handle;
use hodei_state::{
    State,
    command::Submission,
    ids::Caller,
    team::Viewer,
    template::{Template, TemplateVersion},
};
use tonic::Status;

use crate::error;

/// Finds a template version by a reference: `NAME` for the newest version, or `NAME@VERSION`.
pub fn find<'a>(state: &'a State, reference: &str) -> Result<&'a TemplateVersion, Status> {
    let (name, version) = templates::template_and_version(reference)?;
    let mut versions = state.template_versions(name).rev();
    let found = versions.find(|stored| version.is_none_or(|version| version == stored.version));
    found.ok_or_else(|| error::not_found(error::code::UNKNOWN_TEMPLATE, format!("no template {reference}")))
}

/// Checks that the viewer may read the referenced template.
///
/// # Errors
/// The template is private to a team.
pub fn check_read(state: &State, viewer: Viewer, reference: &str) -> Result<(), Status> {
    let (name, _) = templates::template_and_version(reference)?;
    match state.template(name).and_then(Template::team).filter(|_| !state.may_read_template(viewer, name)) {
        Some(team) => Err(error::not_allowed(format!("template {name} is private to team {team}"))),
        None => Ok(()),
    }
}

/// The team for a run of the referenced template: the template's team, or else `named`. Empty means no team.
///
/// # Errors
/// The viewer may not read the template, or has named another team.
pub fn team_of_run(state: &State, viewer: Viewer, reference: &str, named: String) -> Result<String, Status> {
    check_read(state, viewer, reference)?;
    match state.template(templates::template_and_version(reference)?.0).and_then(Template::team) {
        Some(team) if named.is_empty() || named == team => Ok(team),
        Some(team) => Err(error::invalid("team", format!("{team:?}, the team of the template"))),
        None => Ok(named),
    }
}

/// The user who stored this template version. A run of the template may use a secret only if this user may use it too.
/// Returns `None` if that restriction does not apply: the reference pins the version, or an administrator stored it.
pub fn author(version: &TemplateVersion, reference: &str) -> Option<Caller> {
    Some(version.by).filter(|by| matches!(by, Caller::User(_)) && !reference.contains('@'))
}

/// Refuses to run a plain user's version as an administrator, unless `reference` pins it. The user could otherwise put
/// another version after the administrator has read one.
pub fn check_reviewed(state: &State, caller: Caller, reference: &str, version: &TemplateVersion) -> Result<(), Status> {
    match author(version, reference) {
        Some(author) if matches!(caller, Caller::Admin(_)) => Err(error::not_allowed(format!(
            "{} has put this version, and it would run with an administrator's rights; read it, and name it as {reference}@{}",
            state.display_name(author),
            version.version
        ))),
        _ => Ok(()),
    }
}

/// Checks that both a job's owner and its template's [`author`] may use the job's secrets. Otherwise a user could add a
/// version that reads the secrets of the next user who runs the template.
///
/// # Errors
/// The owner or the author may not use a secret.
pub fn check_secret_users(
    state: &State,
    job: &Submission,
    owner: Caller,
    author: Option<Caller>,
) -> Result<(), Status> {
    let check = |user| state.check_secret_users(&job.job.spec, &job.services, user);
    check(owner).map_err(|refusal| error::refusal(&refusal))?;

    let Some(author) = author else { return Ok(()) };
    check(author).map_err(|refusal| {
        error::not_allowed(format!(
            "{refusal}, but put this version of the template; review it, and name it as NAME@VERSION"
        ))
    })
}

/// The file of the referenced template version.
pub async fn file(handle: &Handle, state: &State, reference: &str) -> Result<String, Status> {
    text(handle, find(state, reference)?).await
}

/// The file of a version.
pub async fn text(handle: &Handle, version: &TemplateVersion) -> Result<String, Status> {
    let bytes = handle.body(&version.file).await.map_err(error::internal)?;
    String::from_utf8(bytes.to_vec()).map_err(error::internal)
}
