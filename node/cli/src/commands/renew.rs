//! `renew`: renews the certificate of a user or an administrator.

use std::path::PathBuf;

use hodei_api_types::json;
use hodei_client::pki::{node_files::NodeFiles, user::UserIdentity};
use tokio::task::spawn_blocking;

use crate::{
    Global,
    exit::{CommandResult, Failure},
    identity::Target,
    output, renewal,
};

/// Renew the certificate of a user or an administrator.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Any command renews a certificate that is older than 30 days, so this one is for a certificate that has expired:\n  sudo hodei-node renew --identity ~/.config/hodei/identity --data-dir /var/lib/hodei/node"
)]
pub struct Args {
    /// Renew offline with the CA key in this node's data directory; also works after expiry
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let user = match self.data_dir {
            Some(node) => {
                let dir = Target::identity_dir(global)?;
                let renew = move || {
                    let node = NodeFiles::read(&node)?;
                    let mut user = UserIdentity::read(&dir)?;
                    user.renew_with(&node.ca, node.cluster)?;
                    Ok::<_, Failure>(user)
                };
                spawn_blocking(renew).await.map_err(|error| Failure::other(error.to_string()))??
            }
            None => {
                let mut user = UserIdentity::read(&Target::resolve(global)?.identity)?;
                renewal::renew(&global.client()?, &mut user).await?;
                user
            }
        };

        let ends_at = json::time(user.certificate.validity.not_after * 1000);
        let identity = user.dir.display().to_string();
        let text =
            format!("renewed the identity in {identity}; it expires on {}", output::shown_time(ends_at.as_ref()));
        output::print_value(global.output, &text, json::RenewedIdentity { identity, ends_at }, "")
    }
}
