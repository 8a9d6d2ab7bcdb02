//! `user set USER`.

use hodei_objects::json::{UserAccount, UserRef};
use hodei_proto::v1::SetAccountRequest;

use crate::{Global, exit::CommandResult, output};

/// Bind a user to a Unix account.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Workers with --isolate run the user's jobs under this account. Attempts that have started keep theirs.\n\nExample:\n  hodei-node user set ana --account ana"
)]
pub struct Args {
    /// The user's name or id, or at least four of the id's last digits
    user: String,
    /// The name of the account on the workers
    #[arg(long, value_name = "NAME", required_unless_present = "no_account", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    account: Option<String>,
    /// Unbind the account: each worker then gives the user a uid of their own
    #[arg(long, conflicts_with = "account")]
    no_account: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let message = SetAccountRequest { user: self.user, account: self.account.clone().unwrap_or_default() };
        let answer = global.client()?.write(&message).await?;
        let set = UserAccount { user: UserRef::from(&answer.user.unwrap_or_default()), account: self.account };
        let account =
            set.account.as_ref().map_or_else(|| "no account".to_owned(), |name| format!("the account {name}"));
        let text = format!("user {} has {account}", set.user.name.as_ref().unwrap_or(&set.user.id));
        output::print_value(global.output, &text, &set, &set.user.id)
    }
}
