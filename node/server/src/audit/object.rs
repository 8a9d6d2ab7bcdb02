//! Names the object and the action of a command for the audit log.

use hodei_api_types::convert::users;
use hodei_state::{
    State,
    access::TokenBinding,
    command::{AccessCommand, CaChange, Command, RetentionCommand, UsersChange},
    ids::UserId,
    provider::ProviderState,
};

/// The separator in `OLD, as NEW`, which is logged if a request creates one object from another, as a retry does.
pub const CREATED_AS: &str = ", as ";

/// The name or id of the object that a user's command changes. `None` if there is none, or only the outcome names it.
pub fn of(state: &State, command: &Command) -> Option<String> {
    Some(match command {
        Command::RemoveNode { node } => format!("node/{node}"),
        Command::ChangeCa(change) => match &**change {
            CaChange::Use { ca, .. } | CaChange::Remove { ca, .. } => format!("ca/{ca}"),
            CaChange::Add(_) | CaChange::Request(_) => return None,
        },
        Command::CreateToken(create) => format!("{}, for role {}", create.token, create.role.as_str()),
        Command::RevokeToken { token } => token.to_string(),
        Command::RevokeUser { user, .. } => user.to_string(),
        Command::CreateKey(create) => create.key.to_string(),
        Command::Access(command) => of_access(state, command),
        Command::Retention(command) => match **command {
            RetentionCommand::RemoveJob { job, .. } => job.to_string(),
            RetentionCommand::RemovePipeline { pipeline, .. } => pipeline.to_string(),
            _ => return None,
        },
        Command::RevokeKey { key, .. } => key.to_string(),
        Command::PutSecret(put) => put.name.clone(),
        Command::LinkSecret(link) => link.name.clone(),
        Command::RemoveSecret { secret } => state.secret(*secret)?.name.clone(),
        Command::CancelJob { job, .. } | Command::HoldJob { job, .. } | Command::RetryJob { of: job, .. } => {
            job.to_string()
        }
        Command::CancelTasks { array, extensions } => {
            let (number, _): (u32, String) = extensions.get(Command::ONE_TASK).ok()??;
            format!("{array}[{number}]")
        }
        Command::StartJob(start) => start.job.to_string(),
        Command::SetPriority(set) => set.job.to_string(),
        Command::UpdateJob(update) => update.job.to_string(),
        Command::MarkJob(mark) => mark.job.to_string(),
        Command::AddEntries(add) => add.array.to_string(),
        Command::CreatePipeline(create) => create.pipeline.to_string(),
        Command::CancelPipeline { pipeline, .. } => pipeline.to_string(),
        Command::DrainWithOptions(request) => request.drain.worker.to_string(),
        Command::DrainWorker(drain) => drain.worker.to_string(),
        Command::UndrainWorker { worker } | Command::RemoveWorker { worker, .. } => worker.to_string(),
        Command::PutProvider(put) => put.name.clone(),
        Command::SetProviderState { provider, .. } | Command::RemoveProvider { provider, .. } => provider.clone(),
        Command::PutPool(put) => put.name.clone(),
        Command::RemovePool { pool, .. } => pool.clone(),
        Command::PutLimit(put) => put.name.clone(),
        Command::PutSchedule(put) => put.name.clone(),
        Command::PauseSchedule(pause) => pause.name.clone(),
        Command::PutTemplate(put) => put.name.clone(),
        Command::RemoveLimit(named) | Command::RemoveSchedule(named) | Command::RemoveTemplate(named) => {
            named.name.clone()
        }
        _ => return None,
    })
}

fn of_access(state: &State, command: &AccessCommand) -> String {
    let name = |id: &UserId| {
        Some(users::user(state, *id).name).filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_string())
    };
    let names = |users: &[UserId]| {
        if users.is_empty() { "nobody".to_owned() } else { users.iter().map(name).collect::<Vec<_>>().join(" ") }
    };

    match command {
        AccessCommand::CreateNamedToken { token, name, .. } | AccessCommand::InviteUser { token, name, .. } => {
            format!("{}, for {name} with role {}", token.token, token.role.as_str())
        }
        AccessCommand::RenameUser { user, name, .. } => format!("{user}, to {name}"),
        AccessCommand::PutRestrictedSecret { put, users, .. } => format!("{}, for {}", put.name, names(users)),
        AccessCommand::SetSecretUsers { name, change, .. } => match change {
            UsersChange::Allow(users) | UsersChange::Deny(users) | UsersChange::Only(users) => {
                format!("{name}, for {}", names(users))
            }
            UsersChange::Everybody => format!("{name}, for everybody"),
        },
        AccessCommand::SetRights { rights, .. } => rights.as_str().to_owned(),
        AccessCommand::CreateBoundToken { token, binding, .. } => match binding {
            TokenBinding::User { user, replace: false } => {
                format!("{}, for a further key of {}", token.token, name(user))
            }
            TokenBinding::User { user, replace: true } => {
                format!("{}, to replace the keys of {}", token.token, name(user))
            }
            TokenBinding::Team(team) => format!("{}, for workers of team {team}", token.token),
        },
        AccessCommand::PutTeam { name, members, .. } => format!("{name}, for {}", names(members)),
        AccessCommand::RemoveTeam { name, .. } => name.clone(),
        AccessCommand::SetAccount { user, account, .. } => {
            format!("{user}, to account {}", account.as_deref().unwrap_or("-"))
        }
        AccessCommand::SetDefaultTeam { user, team, .. } => {
            format!("{user}, to team {}", team.as_deref().unwrap_or("-"))
        }
        AccessCommand::SetEmail { user, email, .. } => format!("{user}, to email {}", email.as_deref().unwrap_or("-")),
        AccessCommand::SetMember { team, user, .. } => format!("{team}, {}", name(user)),
        AccessCommand::TransferWork { from, to, .. } => format!("{from}, to {}", name(to)),
    }
}

/// What a command does, if one RPC or route can do several things.
pub fn action(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::PauseSchedule(pause) if pause.paused => "pause",
        Command::PauseSchedule(_) => "resume",
        Command::Access(command) => match **command {
            AccessCommand::SetSecretUsers { change: UsersChange::Deny(_), .. } => "deny",
            AccessCommand::SetSecretUsers { change: UsersChange::Only(_), .. } => "allow_only",
            AccessCommand::SetSecretUsers { .. } => "allow",
            AccessCommand::SetMember { is_member: true, .. } => "add",
            AccessCommand::SetMember { .. } => "drop",
            _ => return None,
        },
        Command::DrainWorker(_) | Command::DrainWithOptions(_) => "drain",
        Command::UndrainWorker { .. } => "undrain",
        Command::RemoveWorker { .. } => "remove",
        Command::SetProviderState { state: ProviderState::Active, .. } => "activate",
        Command::SetProviderState { state: ProviderState::Maintenance, .. } => "maintenance",
        Command::SetProviderState { state: ProviderState::Disabled, .. } => "disable",
        _ => return None,
    })
}
