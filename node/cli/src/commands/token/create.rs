//! `token create`.

use std::{path::PathBuf, time::Duration};

use hodei_common::{
    base32,
    token::{Secret, Token},
};
use hodei_objects::json::CreatedToken;
use hodei_proto::v1::{CreateTokenRequest, Role as WireRole};
use hodei_state::ids::Role;
use serde::Serialize;
use uuid::Uuid;

use crate::{
    Global,
    client::Client,
    duration,
    exit::{CommandResult, Failure},
    local_admin,
    output::{self, Output},
};

/// Create a token.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node token create --role agent --ttl 24h --uses 10 --output quiet\n  hodei-node token create --role user --name ana\n\nIf every administrator's identity is lost or expired, on a node's machine:\n  sudo hodei-node token create --role admin --data-dir /var/lib/hodei/node"
)]
pub struct Args {
    /// Role that the token grants: node, agent, user (jobs) or admin (everything)
    #[arg(long, value_name = "R")]
    role: Role,
    /// How long the token is valid
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    ttl: Duration,
    /// How many nodes, agents or users can enroll with the token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    uses: u32,
    /// Name of the one user or administrator that the token is for; replaces an unused token for this name
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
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
}

impl Output for NewToken {
    fn table(&self) -> String {
        let expires = output::time_text(self.expires_at_ms).unwrap_or_default();
        let uses = if self.uses == 1 { "once".to_owned() } else { format!("{} times", self.uses) };
        let name = self.name.as_ref().map(|name| format!("{name} with ")).unwrap_or_default();
        format!("{}\n\nfor {name}role {}, {uses}, until {expires}", self.token.reveal(), self.token.role)
    }

    fn json(&self) -> impl Serialize {
        CreatedToken {
            id: self.id.clone(),
            token: self.token.reveal(),
            role: self.token.role.as_str(),
            uses: self.uses,
            name: self.name.clone(),
            expires_at: output::time_text(self.expires_at_ms),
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
        let created = create(&client, self.role, self.ttl, self.uses, self.name).await?;
        output::print(global.output, &created)?;
        Ok(0)
    }
}

pub async fn make(client: &Client, role: Role, ttl: Duration, uses: u32) -> Result<Token, Failure> {
    create(client, role, ttl, uses, None).await.map(|created| created.token)
}

async fn create(
    client: &Client,
    role: Role,
    ttl: Duration,
    uses: u32,
    name: Option<String>,
) -> Result<NewToken, Failure> {
    let secret = Secret::random();
    let message = CreateTokenRequest {
        role: wire(role).into(),
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        uses,
        id: Uuid::now_v7().to_string(),
        secret_sha256: secret.hash().to_vec(),
        name: name.clone().unwrap_or_default(),
    };
    let answer = client.write(&message).await?;
    if answer.name != message.name {
        // Nobody has seen the secret of the token without a name.
        return Err(Failure::other("--name: the node runs a release without names; upgrade the cluster first"));
    }
    let authority = base32::decode(&answer.ca_hash).ok_or_else(|| Failure::other("invalid response from the node"))?;
    let token = Token::new(role, authority, secret);
    Ok(NewToken { token, id: answer.id, uses, expires_at_ms: answer.expires_at_ms, name })
}

fn wire(role: Role) -> WireRole {
    match role {
        Role::Node => WireRole::Node,
        Role::Agent => WireRole::Agent,
        Role::User => WireRole::User,
        Role::Admin => WireRole::Admin,
    }
}
