//! `secret rotate-key`.

use std::time::Duration;

use hodei_api_types::json::SecretsKey;
use hodei_proto::v1::{GetSecretsKeyRequest, RotateSecretsKeyRequest, SecretsKeyStatus};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure},
    output,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the command waits for the leader to encrypt the next secret.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Replace the key that encrypts secrets, and wait until everything is encrypted with the new one.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node secret rotate-key\n\nValues and versions of secrets stay as they are, and jobs notice nothing. If the command is interrupted, the cluster finishes the rotation."
)]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let added = client.write(&RotateSecretsKeyRequest { id: Uuid::now_v7().to_string() }).await?;
        let key = SecretsKey::from(&wait(&client, added).await?);

        let text = format!(
            "the secrets key is rotated: key {} encrypts {} and {}",
            key.number,
            count(key.secrets, "secret"),
            count(key.ca_keys, "CA key")
        );
        output::print_value(global.output, &text, &key, &key.number.to_string())?;

        if key.unreadable.is_empty() {
            return Ok(0);
        }
        let unreadable = key.unreadable.join(", ");
        Err(Failure::other(format!(
            "cannot decrypt {unreadable}, so it stays encrypted with the old key; replace or remove it"
        )))
    }
}

/// Waits until the leader has re-encrypted everything with the new key.
async fn wait(client: &Client, mut status: SecretsKeyStatus) -> Result<SecretsKeyStatus, Failure> {
    let number = status.number;
    // The new key has been added, so report every failure here as an unknown outcome. The exit code for an unreachable
    // cluster would wrongly promise that nothing has changed.
    let unfinished = |reason: &str| {
        Failure::unknown(format!(
            "key {number} was added, but the rotation has not finished: {reason}. The cluster finishes it by itself"
        ))
    };

    let mut deadline = Instant::now() + PROGRESS_TIMEOUT;
    while status.pending > 0 {
        if Instant::now() > deadline {
            return Err(unfinished("the leader makes no progress"));
        }
        sleep(POLL_INTERVAL).await;
        let pending = status.pending;
        status = client.read(&GetSecretsKeyRequest {}).await.map_err(|failure| unfinished(&failure.message))?;
        if status.pending != pending {
            deadline = Instant::now() + PROGRESS_TIMEOUT;
        }
    }
    Ok(status)
}

fn count(number: u32, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
