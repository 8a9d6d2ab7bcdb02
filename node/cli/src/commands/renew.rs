//! `renew`: renews the certificate of a user or an administrator.

use std::path::PathBuf;

use hodei_client::pki::{node_files::NodeFiles, person::Person};
use hodei_objects::json;
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::{
    Global,
    exit::{CommandResult, Failure},
    identity::Target,
    output::{self, Output},
    renewal,
};

/// Renew the certificate of a user or an administrator.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Any command renews a certificate that is older than 30 days, so this one is for a certificate that has expired:\n  sudo hodei-node renew --identity ~/.config/hodei/identity --data-dir /var/lib/hodei/node"
)]
pub struct Args {
    /// Renew with the authority in this node's data directory, not over the network; works after expiry, too
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

struct Renewed(Person);

impl Renewed {
    fn end(&self) -> i64 {
        self.0.certificate.dates.not_after * 1000
    }
}

impl Output for Renewed {
    fn table(&self) -> String {
        let end = output::time_text(self.end()).unwrap_or_default();
        format!("renewed the identity in {}; it expires on {end}", self.0.dir.display())
    }

    fn json(&self) -> impl Serialize {
        json::Renewed { identity: self.0.dir.display().to_string(), ends_at: output::time_text(self.end()) }
    }

    fn quiet(&self) -> String {
        String::new()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let person = match self.data_dir {
            Some(node) => {
                let dir = Target::identity_dir(global)?;
                let renew = move || {
                    let node = NodeFiles::read(&node)?;
                    let mut person = Person::read(&dir)?;
                    person.renew_with(&node.authority, node.cluster)?;
                    Ok::<_, Failure>(person)
                };
                spawn_blocking(renew).await.map_err(|error| Failure::other(error.to_string()))??
            }
            None => {
                let mut person = Person::read(&Target::resolve(global)?.identity)?;
                renewal::renew(&global.client()?, &mut person).await?;
                person
            }
        };
        output::print(global.output, &Renewed(person))?;
        Ok(0)
    }
}
