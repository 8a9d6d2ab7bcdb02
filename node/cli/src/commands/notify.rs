//! The flag `--notify` of jobs and pipelines.

use hodei_proto::v1::StatusRequest;
use hodei_state::notification::{NOTIFICATIONS_LEVEL, NotifyOn};

use crate::{client::Client, exit::Failure};

#[derive(Clone, Debug, clap::Args)]
pub struct NotifyFlag {
    /// Send you one message at the end; --notify=failure omits successes
    #[arg(
        long,
        value_name = "WHEN",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "always",
        value_parser = ["always", "failure"]
    )]
    notify: Option<String>,
}

impl NotifyFlag {
    pub fn value(&self) -> Option<NotifyOn> {
        self.notify.as_deref().and_then(NotifyOn::from_name)
    }
}

/// Rejects `flag` unless all nodes know notifications.
pub async fn check_level(client: &Client, flag: &str) -> Result<(), Failure> {
    if client.read(&StatusRequest {}).await?.feature_level < NOTIFICATIONS_LEVEL {
        return Err(Failure::other(format!("{flag} needs a cluster whose upgrade to release 0.7.0 is finalized")));
    }
    Ok(())
}
