//! `secret allow NAME USER…` and `secret deny NAME USER…`.

use hodei_api_types::json::{SecretUsers, UserRef};
use hodei_proto::v1::{SetSecretUsersRequest, set_secret_users_request::Change};

use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure},
    output,
};

/// Allow users or teams to use a restricted secret.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node secret allow db/password ana team:web\n  hodei-node secret allow db/password --only ana\n  hodei-node secret allow db/password --everybody"
)]
pub struct Allow {
    /// The secret's name
    name: String,
    /// Names or ids of users, team:NAME for the members of a team, or role:admin for all administrators
    #[arg(value_name = "USER", required_unless_present = "everybody")]
    users: Vec<String>,
    /// Deny all other users; this also restricts a secret that is for everybody
    #[arg(long)]
    only: bool,
    /// Lift the restriction
    #[arg(long, conflicts_with_all = ["users", "only"])]
    everybody: bool,
}

/// Deny users or teams the use of a restricted secret.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Running attempts keep the secret. Jobs that have not started fail. If you deny its last user, no job can use the secret.\n\nExample:\n  hodei-node secret deny db/password ana"
)]
pub struct Deny {
    /// The secret's name
    name: String,
    /// Names or ids of users, team:NAME for the members of a team, or role:admin for all administrators
    #[arg(value_name = "USER", required_unless_present = "everybody")]
    users: Vec<String>,
    /// Give the secret to no job; providers can still use it
    #[arg(long, conflicts_with = "users")]
    everybody: bool,
}

impl Allow {
    pub async fn run(self, global: &Global) -> CommandResult {
        let change = match (self.everybody, self.only) {
            (true, _) => Change::Everybody,
            (false, true) => Change::Only,
            (false, false) => Change::Allow,
        };
        set(global, self.name, change, self.users).await
    }
}

impl Deny {
    pub async fn run(self, global: &Global) -> CommandResult {
        set(global, self.name, if self.everybody { Change::Only } else { Change::Deny }, self.users).await
    }
}

/// Lifts the restriction of a secret that was just stored.
pub(super) async fn allow_everybody(client: &Client, name: &str) -> Result<(), Failure> {
    let request = SetSecretUsersRequest { name: name.to_owned(), change: Change::Everybody.into(), users: Vec::new() };
    client.write(&request).await.map(drop)
}

async fn set(global: &Global, name: String, change: Change, users: Vec<String>) -> CommandResult {
    let answer =
        global.client()?.write(&SetSecretUsersRequest { name: name.clone(), change: change.into(), users }).await?;
    output::warn(&answer.warnings);
    let secret = SecretUsers::new(name, answer);
    let text = format!("secret {} is for {}", secret.name, users_text(secret.users.as_deref()));
    output::print_value(global.output, &text, &secret, &secret.name)
}

/// Formats the users who may use a secret. `None` means that the secret is unrestricted.
pub(super) fn users_text(users: Option<&[UserRef]>) -> String {
    let shown = |user: &UserRef| user.name.clone().unwrap_or_else(|| output::short(&user.id));
    match users {
        None => "everybody".to_owned(),
        Some([]) => "nobody".to_owned(),
        Some(users) => users.iter().map(shown).collect::<Vec<_>>().join(", "),
    }
}
