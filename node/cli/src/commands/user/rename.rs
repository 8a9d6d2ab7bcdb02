//! `user rename USER NAME`.

use hodei_api_types::json::UserRef;
use hodei_proto::v1::RenameUserRequest;

use crate::{Global, exit::CommandResult, output};

/// Give a user or an administrator a name.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Names are unique in any letter case. A former name still means the same user, and no other user can get it.\n\nExample:\n  hodei-node user rename first-admin ana"
)]
pub struct Args {
    /// The user's name or id, or at least four of the id's last digits
    user: String,
    /// 1 to 63 ASCII letters, digits, _, ., - or @, with a letter first
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.write(&RenameUserRequest { user: self.user, name: self.name.clone() }).await?;
        let user = UserRef::from(&answer.user.unwrap_or_default());
        output::print_value(global.output, &format!("user {} is named {}", user.id, self.name), &user, &user.id)
    }
}
