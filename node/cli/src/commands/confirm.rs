//! Asks for confirmation before acting on another user's job or pipeline by name. If the user's own submission has
//! failed or expired, its name may resolve to another user's work.
//!
//! There is no prompt without a terminal, or if the user gives an id.

use std::io::{self, IsTerminal as _};

use hodei_proto::v1::Identity;
use tokio::task::spawn_blocking;

use crate::{Global, exit::Failure, output};

pub fn can_prompt() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prompts the user if `target` belongs to another user. `target` is `job NAME` or `pipeline NAME`.
///
/// # Errors
/// The user was asked and did not confirm.
pub async fn cancel(global: &Global, target: &str, owner: Option<&Identity>) -> Result<(), Failure> {
    ask(global, target, owner, "Cancel it?", "nothing was cancelled").await
}

/// Like [`cancel`], before a job is marked.
pub async fn mark(global: &Global, target: &str, owner: Option<&Identity>) -> Result<(), Failure> {
    ask(global, target, owner, "Mark it?", "nothing was marked").await
}

/// Like [`cancel`], before a download.
///
/// # Errors
/// The user was asked and did not confirm.
pub async fn download(global: &Global, target: &str, owner: Option<&Identity>) -> Result<(), Failure> {
    ask(global, target, owner, "Download its files?", "nothing was downloaded").await
}

async fn ask(
    global: &Global,
    target: &str,
    owner: Option<&Identity>,
    question: &str,
    if_declined: &str,
) -> Result<(), Failure> {
    let caller = global.caller()?;
    let own_id = caller.user().map(|user| user.to_string());
    let Some(owner) = owner.filter(|owner| Some(&owner.id) != own_id.as_ref()) else { return Ok(()) };

    output::note(format_args!("{target} belongs to {}. {question} [y/N]", output::party(owner)));
    let answer = spawn_blocking(|| io::stdin().lines().next()).await;
    match answer {
        Ok(Some(Ok(line))) if ["y", "yes"].contains(&line.trim().to_lowercase().as_str()) => Ok(()),
        _ => Err(Failure::other(if_declined)),
    }
}
