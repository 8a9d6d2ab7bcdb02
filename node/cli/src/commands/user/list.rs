//! `user list`.

use hodei_api_types::json::User;

use crate::{Global, exit::CommandResult, local_admin::users, output};

/// List users and administrators.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node user list --output json")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let users = users(&global.client()?).await?;
        let users: Vec<_> = users.iter().map(User::from).collect();
        let has_chosen_name = output::has_chosen_name(users.iter().map(|user| user.name.as_deref()));
        let header = [
            "ID",
            "ROLE",
            "STATE",
            "ENROLLED",
            "REVOKED",
            if has_chosen_name { "NAME" } else { "+NAME?" },
            "ACCOUNT?",
            "TEAMS?",
            "CHARGED TO?",
            "KEYS?",
            "+EMAIL?",
        ];
        let shows_keys = users.iter().any(|user| user.keys > 1);
        output::print_list(global.output, &users, header, |user| row(user, shows_keys), |user| &user.id)
    }
}

fn row(user: &User, shows_keys: bool) -> [String; 11] {
    let [enrolled, revoked] = [&user.enrolled_at, &user.revoked_at].map(|at| output::shown_time(at.as_ref()));
    [
        output::short(&user.id),
        user.role.to_owned(),
        user.state.to_owned(),
        enrolled,
        revoked,
        user.name.clone().unwrap_or_default(),
        user.account.clone().unwrap_or_default(),
        user.teams.join(","),
        user.default_team.clone().unwrap_or_default(),
        if shows_keys { user.keys.to_string() } else { String::new() },
        user.email.clone().unwrap_or_default(),
    ]
}
