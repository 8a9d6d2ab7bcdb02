//! `scheduler …`: the settings of the scheduler, and the shares.

mod get;
mod set;
mod shares;

use clap::Subcommand;
use hodei_api_types::json::Scheduler;
use serde::Serialize;

use crate::{
    Global,
    exit::CommandFuture,
    output::{self, Output},
};

/// Configure the scheduler, and show fair share.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node scheduler set --bin-packing 0 --spread 100")]
pub enum Command {
    /// Show the scheduler's settings
    Get(get::Args),
    /// Change the scheduler's settings
    Set(set::Args),
    /// Show whose turn it is under fair share
    Shares(shares::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Get(args) => Box::pin(args.run(global)),
            Self::Set(args) => Box::pin(args.run(global)),
            Self::Shares(args) => Box::pin(args.run(global)),
        }
    }
}

struct Config(Scheduler);

impl Config {
    fn weights(&self) -> [(&'static str, u32, &'static str); 5] {
        let weights = &self.0.weights;
        [
            ("bin_packing", weights.bin_packing, "workers that will be full, so that others stay free"),
            ("spread", weights.spread, "workers with few jobs"),
            ("load", weights.load, "machines with a low load"),
            ("affinity", weights.affinity, "workers that the job prefers"),
            ("reliability", weights.reliability, "workers on which jobs have succeeded lately"),
        ]
    }

    fn set_aside(&self) -> [(&'static str, u64); 4] {
        let settings = &self.0.set_aside;
        [
            ("flaps", settings.flaps.into()),
            ("window_ms", settings.window_ms),
            ("first_ms", settings.first_ms),
            ("longest_ms", settings.longest_ms),
        ]
    }

    fn set_aside_text(&self) -> String {
        let [flaps, window_ms, first_ms, longest_ms] = self.set_aside().map(|(_, value)| value);
        let [window, first, longest] = [window_ms, first_ms, longest_ms].map(output::span_text);
        match flaps {
            0 => "No worker is set aside for lost sessions or attempts.".to_owned(),
            _ => format!(
                "A worker that loses sessions or attempts {flaps} times within {window} is set aside for {first}, and for twice\nas long each time, up to {longest}."
            ),
        }
    }
}

impl Output for Config {
    fn table(&self) -> String {
        let rows = self
            .weights()
            .map(|(name, weight, description)| [name.to_owned(), weight.to_string(), description.to_owned()]);
        let mut parts = vec![output::table(["WEIGHT", "VALUE", "FAVOURS"], rows), self.set_aside_text()];
        if let (Some(backfill), Some(ms)) = (&self.0.backfill, self.0.half_life_ms) {
            parts.push(format!("Backfill: {backfill}\nHalf-life of fair share: {}", half_life_text(ms)));
        }
        parts.join("\n\n")
    }

    fn json(&self) -> impl Serialize {
        &self.0
    }

    fn quiet(&self) -> String {
        let weights = self.weights().map(|(name, weight, _)| format!("{name}={weight}"));
        let set_aside = self.set_aside().map(|(name, value)| format!("set_aside.{name}={value}"));
        let backfill = self.0.backfill.as_ref().map(|backfill| format!("backfill={backfill}"));
        let half_life = self.0.half_life_ms.map(|ms| format!("half_life_ms={ms}"));
        weights.into_iter().chain(set_aside).chain(backfill).chain(half_life).collect::<Vec<_>>().join("\n")
    }
}

/// Formats whole days as days. [`output::span_text`] would convert them to months of 30.44 days.
fn half_life_text(ms: u64) -> String {
    const DAY_MS: u64 = 86_400_000;
    if ms.is_multiple_of(DAY_MS) { format!("{}d", ms / DAY_MS) } else { output::span_text(ms) }
}
