//! The flags that show or hide the repeats of frequent schedules.

use super::feature_level;
use crate::{
    client::Client,
    exit::Failure,
    output::{self, Format},
};

/// The feature level from which all nodes can hide repeats.
const REPEATS_LEVEL: u32 = 7;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct RepeatFlags {
    /// Also show the repeated runs of frequent schedules, which a terminal hides
    #[arg(long)]
    all: bool,
    /// Hide the repeated runs of frequent schedules, also in pipes and JSON
    #[arg(long, conflicts_with = "all")]
    hide_repeats: bool,
}

impl RepeatFlags {
    /// Whether to hide repeats. By default only a table on a terminal does, so that scripts get all rows.
    pub async fn should_hide(self, client: &Client, format: Format) -> Result<bool, Failure> {
        if self.hide_repeats {
            feature_level::require(client, REPEATS_LEVEL, "--hide-repeats").await?;
            return Ok(true);
        }
        Ok(!self.all && format == Format::Table && output::is_terminal())
    }

    /// Says that repeats were hidden, unless the user has asked for that.
    pub fn note_hidden(self) {
        if !self.hide_repeats {
            output::note_hidden_repeats("--all");
        }
    }
}
