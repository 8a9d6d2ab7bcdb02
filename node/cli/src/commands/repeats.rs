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
    /// Whether to hide repeats. Fails if the user has asked for that, and the cluster cannot do it.
    pub async fn should_hide(self, client: &Client, format: Format) -> Result<bool, Failure> {
        if self.hide_repeats {
            feature_level::require(client, REPEATS_LEVEL, "--hide-repeats").await?;
            return Ok(true);
        }
        Ok(!self.all && hides_by_default(format))
    }

    /// Says that repeats were hidden, unless the user has asked for that.
    pub fn note_hidden(self) {
        if !self.hide_repeats {
            output::note_hidden_repeats("--all");
        }
    }
}

/// Scripts get all rows.
fn hides_by_default(format: Format) -> bool {
    format == Format::Table && output::is_terminal()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::as_on_terminal;

    #[test]
    fn only_a_table_on_a_terminal_hides_repeats() {
        assert!(as_on_terminal(|| hides_by_default(Format::Table)));
        assert!(!as_on_terminal(|| hides_by_default(Format::Json)));
        assert!(!hides_by_default(Format::Table));
    }
}
