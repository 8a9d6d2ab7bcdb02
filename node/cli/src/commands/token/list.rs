//! `token list`.

use hodei_api_types::json::{IssuedIdentity, Token};
use hodei_proto::v1::{self, ListTokensRequest};

use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure},
    output,
    pages::Pages,
};

/// List tokens, without their secrets.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node token list --output json")]
pub struct Args {}

/// All tokens that the cluster knows.
pub(super) async fn tokens(client: &Client) -> Result<Vec<v1::Token>, Failure> {
    Pages::new(client, ListTokensRequest::default()).all().await
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let tokens = tokens(&global.client()?).await?;
        let tokens: Vec<_> = tokens.iter().map(Token::from).collect();
        let header = ["ID", "ROLE", "STATE", "USES LEFT", "EXPIRES", "LET IN", "FOR?", "TEAM?"];
        output::print_list(global.output, &tokens, header, row, |token| &token.id)
    }
}

fn party(identity: &IssuedIdentity) -> String {
    let id = if identity.role == "node" { identity.id.clone() } else { output::short(&identity.id) };
    identity.name.clone().unwrap_or_else(|| format!("{}/{id}", identity.role))
}

fn row(token: &Token) -> [String; 8] {
    let issued: Vec<_> = token.issued.iter().map(party).collect();
    [
        output::short(&token.id),
        token.role.to_owned(),
        token.state.to_owned(),
        token.uses_left.to_string(),
        output::shown_time(token.expires_at.as_ref()),
        issued.join(" "),
        token.name.clone().unwrap_or_default(),
        token.team.clone().unwrap_or_default(),
    ]
}
