//! The command line. It is parsed by hand, so that the example needs no crate but the core.

use super::simulation::Settings;

pub const HELP: &str = "\
Replay a log in the Standard Workload Format through Hodei's scheduler, beside EASY backfill

Usage: scripts/bench.sh replay LOG.swf[.gz|.xz] [OPTIONS]

Options:
  --workers N      Number of workers [default: the log's MaxProcs / cores, or 1]
  --cores N        Cores of each worker [default: the log's MaxProcs / workers]
  --jobs N         Replay only the first N jobs
  --no-timeouts    Submit jobs without a timeout; only EASY knows the requested times
  --equal-weights  Give every user the weight 1, so that fair share orders the queue
  --backfill MODE  As in `scheduler set`: estimates, timeouts or off [default: estimates]
";

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub workers: Option<usize>,
    pub cores: Option<usize>,
    pub jobs: Option<usize>,
    pub settings: Settings,
}

impl Options {
    pub fn parse(arguments: &[String]) -> Result<Self, String> {
        let mut options = Self::default();
        let mut words = arguments.iter().flat_map(|argument| argument.splitn(2, '='));
        while let Some(word) = words.next() {
            match word {
                "--workers" => options.workers = Some(count(word, words.next())?),
                "--cores" => options.cores = Some(count(word, words.next())?),
                "--jobs" => options.jobs = Some(count(word, words.next())?),
                "--no-timeouts" => options.settings.no_timeouts = true,
                "--equal-weights" => options.settings.equal_weights = true,
                "--backfill" => {
                    let mode = words.next().unwrap_or_default();
                    options.settings.backfill =
                        mode.parse().map_err(|invalid| format!("--{invalid}, found {mode:?}"))?;
                }
                _ => return Err(format!("unexpected argument {word:?}; see --help")),
            }
        }
        Ok(options)
    }
}

fn count(option: &str, value: Option<&str>) -> Result<usize, String> {
    let value = value.ok_or_else(|| format!("{option} needs a value"))?;
    let count = value.parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| format!("{option}: expected a positive integer, found {value:?}"))
}
