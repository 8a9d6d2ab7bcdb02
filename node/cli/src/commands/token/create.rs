//! `token create`.

use std::{path::PathBuf, time::Duration};

use clap::builder::NonEmptyStringValueParser;
use hodei_api_types::json::{self, CreatedToken};
use hodei_common::{
    base32,
    token::{Secret, Token},
};
use hodei_proto::v1::{CreateTokenRequest, MembersRequest, Role as WireRole};
use hodei_state::ids::Role;
use serde::Serialize;
use uuid::Uuid;

use crate::{
    Global,
    client::Client,
    duration,
    exit::{CommandResult, Failure},
    local_admin,
    output::{self, Format, Output},
};

/// Create a token.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node token create --role agent --ttl 24h --uses 10 --output quiet\n  hodei-node token create --role user --name ana --account ana\n  hodei-node token create --for ana\n  hodei-node token create --role agent --team web\n\nIf every administrator's identity is lost or expired, on a node's machine:\n  sudo hodei-node token create --role admin --data-dir /var/lib/hodei/node"
)]
pub struct Args {
    /// Role that the token grants: node, agent, user (jobs) or admin (everything)
    #[arg(long, value_name = "R", required_unless_present = "user")]
    role: Option<Role>,
    /// How long the token is valid
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    ttl: Duration,
    /// How many nodes, agents or users can enroll with the token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    uses: u32,
    /// Name of the one user or administrator that the token is for; replaces an unused token for this name
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Let an enrolled user enroll again, for example on a second laptop
    #[arg(long = "for", value_name = "USER", conflicts_with_all = ["name", "team"], value_parser = NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// With --for: revoke the user's other keys, API keys too, and pause the user's schedules
    #[arg(long, requires = "user", conflicts_with_all = ["name", "team"])]
    replace: bool,
    /// With --name: the user joins this team, which is charged for the user's jobs. With --role agent: the workers run only this team's jobs
    #[arg(long, value_name = "TEAM", value_parser = NonEmptyStringValueParser::new())]
    team: Option<String>,
    /// With --name: the Unix account that runs the user's jobs [default: a generated one]
    #[arg(long, value_name = "ACCOUNT", requires = "name", value_parser = NonEmptyStringValueParser::new())]
    account: Option<String>,
    /// Use the keys in this node's data directory, if all administrator identities are lost
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

struct NewToken {
    token: Token,
    id: String,
    uses: u32,
    expires_at_ms: i64,
    name: Option<String>,
    team: Option<String>,
    warnings: Vec<String>,
}

impl Output for NewToken {
    fn table(&self) -> String {
        let expires = output::time_text(self.expires_at_ms).unwrap_or_default();
        let uses = if self.uses == 1 { "once".to_owned() } else { format!("{} times", self.uses) };
        let name = self.name.as_ref().map_or_default(|name| format!("{name} with "));
        let team = self.team.as_ref().map_or_default(|team| format!(" in team {team}"));
        format!("{}\n\nfor {name}role {}{team}, {uses}, until {expires}", self.token.reveal(), self.token.role)
    }

    fn json(&self) -> impl Serialize {
        CreatedToken {
            id: self.id.clone(),
            token: self.token.reveal(),
            role: self.token.role.as_str(),
            uses: self.uses,
            name: self.name.clone(),
            team: self.team.clone(),
            expires_at: json::time(self.expires_at_ms),
        }
    }

    fn quiet(&self) -> String {
        self.token.reveal()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = match &self.data_dir {
            Some(dir) => local_admin::client(global, dir).await?,
            None => global.client()?,
        };
        let request = CreateTokenRequest {
            uses: self.uses,
            name: self.name.unwrap_or_default(),
            user: self.user.unwrap_or_default(),
            replace: self.replace,
            team: self.team.unwrap_or_default(),
            account: self.account.unwrap_or_default(),
            ..CreateTokenRequest::default()
        };
        let created = create(&client, self.role, self.ttl, request).await?;

        output::print(global.output, &created)?;
        // The instructions contain the token. Omit them in the formats for scripts, whose stderr often goes to a log.
        if global.output == Format::Table {
            output::note_lines(instructions(created.token.role, &addresses(&client).await, &created.token.reveal()));
        }
        output::warn(&created.warnings);
        Ok(0)
    }
}

/// The nodes' advertised addresses. Falls back to a placeholder, because the token has already been created.
async fn addresses(client: &Client) -> String {
    match client.read(&MembersRequest { stale: true }).await {
        Ok(members) => members.nodes.into_iter().map(|node| node.address).collect::<Vec<_>>().join(","),
        Err(_) => "HOST:PORT".to_owned(),
    }
}

/// How to use a token, with a command that can be pasted into a shell.
fn instructions(role: Role, addresses: &str, token: &str) -> String {
    // A shell would read the brackets of an IPv6 address as a glob.
    let servers = if addresses.contains('[') { format!("'{addresses}'") } else { addresses.to_owned() };
    let (heading, command) = match role {
        Role::User | Role::Admin => {
            ("To enroll, the user runs", format!("hodei-node enroll {servers} --token {token}"))
        }
        Role::Node => ("On the new node, run", format!("hodei-node join {servers} --token {token}")),
        Role::Agent => (
            "On the new worker, run this. Only as root does it run the jobs of all users",
            format!("hodei-agent --server {servers} --token {token}"),
        ),
    };
    format!("\n{heading}:\n  {command}")
}

pub async fn create_token(client: &Client, role: Role, ttl: Duration, uses: u32) -> Result<Token, Failure> {
    let request = CreateTokenRequest { uses, ..CreateTokenRequest::default() };
    create(client, Some(role), ttl, request).await.map(|created| created.token)
}

/// Creates a token with a new secret. If `role` is `None`, the token gets the role of `request.user`.
async fn create(
    client: &Client,
    role: Option<Role>,
    ttl: Duration,
    request: CreateTokenRequest,
) -> Result<NewToken, Failure> {
    let secret = Secret::random();
    let message = CreateTokenRequest {
        role: role.map_or(WireRole::Unspecified, role_to_proto).into(),
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        id: Uuid::now_v7().to_string(),
        secret_sha256: secret.hash().to_vec(),
        ..request
    };

    let too_old = |flag: &str, feature: &str| {
        Failure::other(format!("{flag}: the node runs a release without {feature}; upgrade the cluster first"))
    };
    // An old node ignores `--for`, and then rejects the request because it names no role.
    let answer = client.write(&message).await.map_err(|failure| match failure.field.as_deref() {
        Some("role") if role.is_none() => too_old("--for", "multiple keys per user"),
        _ => failure,
    })?;

    // Check that the node has understood each flag. An old node ignores unknown fields and creates the wrong token,
    // which is harmless because its secret is never printed.
    if answer.name != message.name {
        return Err(too_old("--name", "names"));
    }
    if !message.user.is_empty() && answer.user.is_none() {
        return Err(too_old("--for", "multiple keys per user"));
    }
    if answer.team != message.team {
        return Err(too_old("--team", "teams"));
    }
    if answer.account != message.account {
        return Err(too_old("--account", "accounts in tokens"));
    }

    let invalid = || Failure::other("invalid response from the node");
    let role = role.or_else(|| json::role(answer.user.as_ref()?.role()).parse().ok()).ok_or_else(invalid)?;
    Ok(NewToken {
        token: Token::new(role, base32::decode(&answer.ca_hash).ok_or_else(invalid)?, secret),
        id: answer.id,
        uses: message.uses,
        expires_at_ms: answer.expires_at_ms,
        name: json::name(answer.user.as_ref()).or_else(|| json::text(&answer.name)),
        team: json::text(&answer.team),
        warnings: answer.warnings,
    })
}

fn role_to_proto(role: Role) -> WireRole {
    match role {
        Role::Node => WireRole::Node,
        Role::Agent => WireRole::Agent,
        Role::User => WireRole::User,
        Role::Admin => WireRole::Admin,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_gets_its_command() {
        for (role, addresses, command) in [
            (Role::User, "a:1,b:1", "hodei-node enroll a:1,b:1 --token T"),
            (Role::Admin, "[::1]:1", "hodei-node enroll '[::1]:1' --token T"),
            (Role::Node, "a:1", "hodei-node join a:1 --token T"),
            (Role::Agent, "a:1", "hodei-agent --server a:1 --token T"),
        ] {
            assert_eq!(instructions(role, addresses, "T").lines().last().map(str::trim), Some(command));
        }
    }
}
