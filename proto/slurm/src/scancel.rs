//! The command line of `scancel`.

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::{
    filter::Filter,
    getopt::{self, Opt, Until},
    values,
};

const OPTIONS: [Opt; 14] = [
    Opt::value("account").short('A'),
    Opt::switch("batch").short('b'),
    Opt::value("clusters").short('M'),
    Opt::switch("full").short('f'),
    Opt::switch("hurry").short('H'),
    Opt::switch("me"),
    Opt::value("name").short('n').alias("jobname"),
    Opt::value("nodelist").short('w'),
    Opt::value("partition").short('p'),
    Opt::switch("quiet").short('Q'),
    Opt::value("signal").short('s'),
    Opt::value("states").short('t'),
    Opt::value("user").short('u'),
    Opt::switch("verbose").short('v'),
];
const FILTERS: [&str; 7] = ["account", "me", "name", "nodelist", "partition", "states", "user"];

/// Which processes of a job get a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Receivers {
    /// The processes of all steps.
    Tasks,
    /// `--batch`: only the script's own process.
    Script,
    /// `--full`: the script and its children.
    All,
}

#[derive(Debug)]
pub struct Request {
    pub filter: Filter,
    /// The signal to send, and to which processes. With `None`, the jobs are cancelled instead.
    pub signal: Option<(Signal, Receivers)>,
    /// Whether to report each job, including jobs that are unknown or have ended.
    pub is_verbose: bool,
}

impl Request {
    /// Parses the arguments of `scancel`.
    ///
    /// # Errors
    /// If an argument is invalid or names a step.
    pub fn parse(words: &[String]) -> Result<Self, String> {
        let mut parsed = getopt::parse(&OPTIONS, words, Until::End).map_err(|error| error.to_string())?;
        parsed.options.extend(parsed.operands.drain(..).map(|ids| ("jobs", ids)));

        let signal = parsed.read("signal", values::signal)?.filter(|signal| *signal != Signal::SIGKILL);
        let receivers = match (parsed.has("full"), parsed.has("batch")) {
            (true, _) => Receivers::All,
            (false, true) => Receivers::Script,
            (false, false) => Receivers::Tasks,
        };

        // Reject an empty filter, as in `--name=$UNSET`, because it would select all jobs.
        let is_empty = |option: &str| parsed.get(option).is_some_and(|value| value.split(',').all(str::is_empty));
        if let Some(option) = FILTERS.into_iter().find(|option| *option != "me" && is_empty(option)) {
            return Err(format!("--{option}: expected a value"));
        }

        let mut filter = Filter::read(&parsed)?;
        let has_filter = FILTERS.iter().any(|option| parsed.has(option));
        if filter.jobs.is_empty() && (parsed.has("jobs") || !has_filter) {
            return Err("No job identification provided".to_owned());
        }
        if let Some(job) = filter.jobs.iter().find(|job| job.step.is_some()) {
            return Err(format!("Hodei cannot cancel a single step of job {}", job.number));
        }

        // Without job ids or --user, select only the caller's jobs, even if the caller may cancel those of others.
        filter.only_mine |= filter.jobs.is_empty() && filter.users.is_empty();
        Ok(Self { filter, signal: signal.map(|signal| (signal, receivers)), is_verbose: parsed.has("verbose") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::{
        Row,
        tests::{examples, words},
    };

    #[test]
    fn only_what_is_named_is_cancelled() {
        for (line, expected) in [
            ("-s KILL 1 20_3 --clusters=all", "1 20_3"),
            ("--state=PENDING", "20_[2-4,6%1]"),
            ("-t PD -u bob", "3"),
            ("-n sweep 1", ""),
            ("-Q", "No job identification provided"),
            ("--me ,", "No job identification provided"),
            ("--name=", "--name: expected a value"),
            ("1.0", "Hodei cannot cancel a single step of job 1"),
            ("1 --signal USR3", "--signal=USR3: expected the name or number of a signal"),
        ] {
            let ids =
                |request: Request| request.filter.select(&examples()).iter().map(Row::id).collect::<Vec<_>>().join(" ");
            assert_eq!(Request::parse(&words(line)).map_or_else(|error| error, ids), expected, "{line}");
        }
    }
}
