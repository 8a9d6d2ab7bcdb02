//! `user set USER`.

use clap::{ArgGroup, builder::NonEmptyStringValueParser};
use hodei_api_types::json::{UserAccount, UserDefaultTeam, UserEmail, UserRef};
use hodei_proto::v1::{SetAccountRequest, SetDefaultTeamRequest, SetEmailRequest};
use hodei_state::notification::check_email;
use serde_json::{Map, Value, json};

use crate::{Global, commands::notify, exit::CommandResult, output};

/// Set a user's Unix account, default team or email address.
#[derive(Debug, clap::Args)]
#[command(
    group = ArgGroup::new("change").required(true).multiple(true),
    after_help = "Workers that isolate the user's jobs run them under the account. Attempts that have started keep theirs.\nNew jobs are charged to the default team, but its members cannot read them.\n\nExample:\n  hodei-node user set ana --account ana\n  hodei-node user set ana --team vision\n  hodei-node user set ana --email ana@example.org"
)]
pub struct Args {
    /// The user's name or id, or at least four of the id's last digits
    user: String,
    /// The name of the account on the workers
    #[arg(long, value_name = "NAME", group = "change", value_parser = NonEmptyStringValueParser::new())]
    account: Option<String>,
    /// Unbind the account: each worker then gives the user a uid of their own
    #[arg(long, group = "change", conflicts_with = "account")]
    no_account: bool,
    /// The team that the user's jobs are charged to, unless they name another
    #[arg(long, value_name = "TEAM", group = "change", value_parser = NonEmptyStringValueParser::new())]
    team: Option<String>,
    /// Remove the default team
    #[arg(long, group = "change", conflicts_with = "team")]
    no_team: bool,
    /// The address to which --notify sends the user's messages
    #[arg(long, value_name = "ADDRESS", group = "change", value_parser = email)]
    email: Option<String>,
    /// Remove the email address
    #[arg(long, group = "change", conflicts_with = "email")]
    no_email: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        // Check this first, so that an old cluster gets none of the changes.
        let changes_email = self.email.is_some() || self.no_email;
        if changes_email {
            notify::check_level(&client, "--email").await?;
        }

        let mut identity = None;
        let mut changes = Vec::new();
        let mut results = Vec::new();

        if self.team.is_some() || self.no_team {
            let message =
                SetDefaultTeamRequest { user: self.user.clone(), team: self.team.clone().unwrap_or_default() };
            let updated = client.write(&message).await?.user.unwrap_or_default();
            let user = UserRef::from(&updated);
            identity = Some(updated);
            changes.push(phrase("default team", self.team.as_deref()));
            results.push(json!(UserDefaultTeam { user, default_team: self.team }));
        }

        if self.account.is_some() || self.no_account {
            let message =
                SetAccountRequest { user: self.user.clone(), account: self.account.clone().unwrap_or_default() };
            let updated = client.write(&message).await?.user.unwrap_or_default();
            let user = UserRef::from(&updated);
            identity = Some(updated);
            changes.push(phrase("account", self.account.as_deref()));
            results.push(json!(UserAccount { user, account: self.account }));
        }

        if changes_email {
            let message = SetEmailRequest { user: self.user, email: self.email.clone().unwrap_or_default() };
            let updated = client.write(&message).await?.user.unwrap_or_default();
            let user = UserRef::from(&updated);
            identity = Some(updated);
            changes.push(phrase("email address", self.email.as_deref()));
            results.push(json!(UserEmail { user, email: self.email }));
        }

        let user = UserRef::from(&identity.unwrap_or_default());
        let text = format!("user {} has {}", user.name.as_ref().unwrap_or(&user.id), changes.join(" and "));
        let merged: Map<_, _> = results.iter().filter_map(Value::as_object).flat_map(Map::clone).collect();
        output::print_value(global.output, &text, &merged, &user.id)
    }
}

fn email(address: &str) -> Result<String, String> {
    check_email(address).map_err(|invalid| format!("expected {}", invalid.expected))?;
    Ok(address.to_owned())
}

fn phrase(setting: &str, value: Option<&str>) -> String {
    value.map_or_else(|| format!("no {setting}"), |name| format!("the {setting} {name}"))
}
