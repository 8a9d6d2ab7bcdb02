//! Slurm's commands that query or change existing jobs, and that list machines.
//!
//! `hodei_slurm` parses a command line and renders its view of a table. In between, [`table`] reads the jobs from the
//! cluster and [`rows`] translates them; [`nodes`] does both for workers. A command prints nothing until it has the
//! whole table, because tools assume that a missing job has ended.

pub mod inside;
mod nodes;
mod rows;
pub mod sacct;
pub mod scancel;
pub mod scontrol;
pub mod seff;
mod self_cancelled;
pub mod sinfo;
pub mod squeue;
pub mod sstat;
pub mod table;
mod targets;
mod update;

use std::env;

use hodei_client::stdio::text_to_reader;
use hodei_slurm::clock::{CivilTime, Clock};
use jiff::{Timestamp, fmt::strtime};

pub use self::rows::limit_seconds;
use crate::{
    exit::{CommandResult, Failure},
    output::local_zone,
};

const TIME_FORMAT_VARIABLE: &str = "SLURM_TIME_FORMAT";

/// Prints the text that `render` returns. Its clock uses the local time zone and `SLURM_TIME_FORMAT`.
fn print(render: impl FnOnce(&Clock) -> Result<String, String>) -> CommandResult {
    let zone = local_zone();
    let zoned = |time| Timestamp::from_second(time).unwrap_or_default().to_zoned_datetime(zone.clone());
    let local = |time| {
        let time = zoned(time);
        CivilTime {
            year: time.year().into(),
            month: time.month().unsigned_abs(),
            day: time.day().unsigned_abs(),
            hour: time.hour().unsigned_abs(),
            minute: time.minute().unsigned_abs(),
            second: time.second().unsigned_abs(),
        }
    };

    let pattern = env::var(TIME_FORMAT_VARIABLE).unwrap_or_default();
    let notation = |time| strtime::format(&pattern, &zoned(time)).unwrap_or_default();
    let mut clock = Clock::new(Timestamp::now().as_second(), &local);
    // The named formats `standard` and `relative` both get the standard notation; scripts do not parse relative times.
    if pattern.contains('%') {
        strtime::format(&pattern, &zoned(0))
            .map_err(|error| Failure::bad_input(format!("{TIME_FORMAT_VARIABLE}: {error}")))?;
        clock = clock.with_notation(&notation);
    }

    let text = render(&clock).map_err(Failure::bad_input)?;
    text_to_reader(&text)?;
    Ok(0)
}

/// Prepends the options that environment variables set, so that the command line overrides them.
fn with_variables(variables: &[(&str, &str)], words: &[String]) -> Vec<String> {
    let option = |(variable, option): &(&str, &str)| {
        env::var(variable).ok().filter(|value| !value.is_empty()).map(|value| format!("--{option}={value}"))
    };
    variables.iter().filter_map(option).chain(words.iter().cloned()).collect()
}

/// Prints the help if the arguments ask for it.
fn help(words: &[String], text: &str) -> Option<CommandResult> {
    let asks = words.iter().any(|word| word == "--help" || word == "--usage");
    asks.then(|| text_to_reader(text).map(|_| 0))
}
