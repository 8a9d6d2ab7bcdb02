//! Applies one operation to each job that a command line names, concurrently.
//!
//! A single job prints a single result or error. With several jobs, one failure does not stop the others: stderr
//! names the job, and the exit code is not 0. If the cluster does not answer, no further job is tried.

use std::{
    collections::BTreeSet,
    future::ready,
    io::{self, Read},
};

use futures::{Stream, StreamExt as _, stream};
use hodei_api_types::json;
use hodei_client::bounded;
use hodei_proto::v1::Identity;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::{job_help, status::get::get, task_of};
use crate::{
    client::Client,
    commands::confirm,
    exit::{self, CommandResult, Failure, code},
    output::{self, Format, Output},
};

const MAX_CONCURRENT_REQUESTS: usize = 64;
/// The size limit of stdin, in bytes: more than a million ids.
const MAX_STDIN_BYTES: u64 = 64 << 20;
/// The line limit of stdin. [`MAX_STDIN_BYTES`] alone does not bound memory well, because a short line takes many
/// times its length as a `String`.
const MAX_STDIN_LINES: usize = 2_000_000;

/// Runs requests about many jobs concurrently, and yields their results in the order of the requests.
pub fn concurrently<F: Future>(requests: impl IntoIterator<Item = F>) -> impl Stream<Item = F::Output> + Unpin {
    stream::iter(requests).buffered(MAX_CONCURRENT_REQUESTS)
}

/// The jobs that a command line names.
#[derive(Debug, clap::Args)]
pub struct Jobs {
    #[arg(
        value_name = "ID",
        required = true,
        help = concat!(job_help!(), "; may be repeated. `-` reads ids from stdin, one per line")
    )]
    pub jobs: Vec<String>,
    /// Only this task of an array, by its number
    #[arg(long, value_name = "N")]
    pub task: Option<u32>,
}

/// The job arguments of a command, including those from stdin, without duplicates.
#[derive(Debug, PartialEq, Eq)]
pub struct JobSelection {
    texts: Vec<String>,
    /// Whether the command line names exactly one job.
    is_single: bool,
}

impl Jobs {
    /// Collects the job arguments. Reads more of them from stdin if one is `-`.
    ///
    /// # Errors
    /// stdin cannot be read, or the arguments look like task numbers.
    pub async fn into_selection(self, client: &Client) -> Result<JobSelection, Failure> {
        let mut input = String::new();
        if self.jobs.iter().any(|text| text == "-") {
            input = read_ids(io::stdin().lock())?;
        }

        let is_list = !input.is_empty() || self.jobs.len() > 2;
        let selection = JobSelection::of(self.jobs, &input);
        let is_short_number = |text: &String| text.len() < 8 && text.bytes().all(|byte| byte.is_ascii_digit());
        if is_list && selection.texts.iter().all(is_short_number) {
            reject_task_numbers(client, &selection.texts).await?;
        }

        let texts = selection.texts.into_iter().map(|job| task_of(&job, self.task)).collect();
        Ok(JobSelection { texts, ..selection })
    }
}

/// The arguments that are names of jobs, each with its job's owner. A name may refer to another user's job, so a
/// command that ends jobs asks first ([`confirm`]). Empty if there is no terminal to ask on.
pub async fn owners_to_confirm(client: &Client, texts: &[String]) -> Vec<(String, Option<Identity>)> {
    let lookups = texts.iter().filter(|text| *text != "-" && confirm::can_prompt()).map(async |text| {
        // Ignore a failed lookup: the command's own request reports an unknown job.
        let job = get(client, text, false).await.ok().filter(|job| job.name == *text)?;
        Some((job.name, job.submitted_by))
    });
    concurrently(lookups).filter_map(ready).collect().await
}

fn read_ids(stdin: impl Read) -> Result<String, Failure> {
    let input = bounded::read(stdin, MAX_STDIN_BYTES)
        .and_then(|bytes| io::read_to_string(bytes.as_slice()))
        .map_err(|error| Failure::bad_input(format!("cannot read stdin: {error}")))?;
    if input.lines().nth(MAX_STDIN_LINES).is_some() {
        return Err(Failure::bad_input("stdin: expected at most 2,000,000 lines"));
    }
    Ok(input)
}

/// Fails if one of `numbers` matches a job by its id instead of its name. Such numbers are probably task numbers, piped
/// from `job tasks --output quiet`, and a number of four digits can match the end of an unrelated job's id by accident.
async fn reject_task_numbers(client: &Client, numbers: &[String]) -> Result<(), Failure> {
    let find = async |number| (number, get(client, number, false).await);
    let mut found = concurrently(numbers.iter().map(String::as_str).map(find));

    while let Some((number, job)) = found.next().await {
        match job {
            Ok(job) if job.name != number => {
                let message = format!("job: expected ids, names or ARRAY[N]; {number} looks like the number of a task");
                return Err(Failure::bad_input(message).with_field("job"));
            }
            Err(failure) if failure.exit == code::UNREACHABLE => return Err(failure),
            _ => {}
        }
    }
    Ok(())
}

impl JobSelection {
    fn of(jobs: Vec<String>, input: &str) -> Self {
        let is_single = matches!(&jobs[..], [only] if only != "-");
        let lines = || input.lines().map(|line| line.trim().trim_start_matches('\u{feff}').to_owned());

        let mut seen = BTreeSet::new();
        let all = jobs.into_iter().flat_map(|text| if text == "-" { lines().collect() } else { vec![text] });
        let texts = all.filter(|text| (is_single || !text.is_empty()) && seen.insert(text.clone())).collect();
        Self { texts, is_single }
    }

    /// The job arguments as the user gave them.
    pub fn texts(self) -> Vec<String> {
        self.texts
    }

    /// Replaces each argument by a job id. Needed if the command changes which job a name or `last` refers to.
    ///
    /// # Errors
    /// An argument matches no job, or the cluster does not answer.
    pub async fn resolve<Fut>(self, find: impl Fn(String) -> Fut) -> Result<Self, Failure>
    where
        Fut: Future<Output = Result<String, Failure>>,
    {
        let mut found = concurrently(self.texts.into_iter().map(find));
        let mut texts = Vec::new();
        let mut seen = BTreeSet::new();
        while let Some(id) = found.next().await {
            let id = id?;
            if seen.insert(id.clone()) {
                texts.push(id);
            }
        }

        Ok(Self { texts, is_single: self.is_single })
    }

    /// Sorts the jobs. The sort is stable.
    #[must_use]
    pub fn sorted_by_key<K: Ord>(mut self, key: impl Fn(&String) -> K) -> Self {
        self.texts.sort_by_key(key);
        self
    }

    /// Runs `operation` on each job, and prints the results in the order of the jobs.
    ///
    /// # Errors
    /// The operation failed for at least one job.
    pub async fn run_each<T, Fut>(self, format: Format, operation: impl Fn(String) -> Fut) -> CommandResult
    where
        T: Output,
        Fut: Future<Output = Result<T, Failure>>,
    {
        if self.is_single {
            for text in self.texts {
                output::print(format, &operation(text).await?)?;
            }
            return Ok(0);
        }

        // Once the cluster stops answering, `stop` keeps further requests from starting.
        let stop = CancellationToken::new();
        let all = self.texts.len();
        let selectors = stream::iter(self.texts).take_until(stop.clone().cancelled_owned());
        let answers = selectors.map(|text| {
            let answer = operation(text.clone());
            async move { (text, answer.await) }
        });
        let mut answers = std::pin::pin!(answers.buffered(MAX_CONCURRENT_REQUESTS));

        let mut report = Report { format, all, succeeded: 0, failed: None, values: Vec::new() };
        while let Some((text, answer)) = answers.next().await {
            let is_cluster_down = report.add(&text, answer)?;
            if is_cluster_down {
                stop.cancel();
            }
        }
        report.end()
    }
}

/// Prints the results for several jobs, and derives the exit code.
struct Report {
    format: Format,
    all: usize,
    succeeded: usize,
    /// The failure that decides the exit code.
    failed: Option<Failure>,
    /// The results for `--output json`, which are printed at the end as one array.
    values: Vec<Value>,
}

impl Report {
    /// Records the result for one job. Returns whether the cluster has stopped answering.
    fn add(&mut self, text: &str, answer: Result<impl Output, Failure>) -> Result<bool, Failure> {
        match answer {
            Ok(answer) => {
                self.succeeded += 1;
                match self.format {
                    Format::Json => self.values.push(json::value(answer.json())),
                    Format::Quiet => output::line(&answer.quiet())?,
                    Format::Table | Format::Csv => {
                        let table = answer.table();
                        // Separate multi-line results with a blank line.
                        let gap = if self.succeeded > 1 && table.contains('\n') { "\n" } else { "" };
                        output::line(&format!("{gap}{table}"))?;
                    }
                }
                Ok(false)
            }
            Err(failure) => {
                let is_cluster_down = matches!(failure.exit, code::UNREACHABLE | code::UNKNOWN);

                // An unreachable cluster affects all jobs, so `end` reports it once.
                if failure.exit != code::UNREACHABLE {
                    let failure = Failure { message: format!("{text}: {}", failure.message), ..failure.clone() };
                    exit::print_failure(&failure, self.format);
                }

                if self.failed.is_none() || is_cluster_down {
                    self.failed = Some(failure);
                }
                Ok(is_cluster_down)
            }
        }
    }

    fn end(self) -> CommandResult {
        if self.format == Format::Json {
            output::line(&format!("{:#}", Value::Array(self.values)))?;
        }

        let Some(failure) = self.failed else { return Ok(0) };
        let mut message = format!("done for {} of {} jobs", self.succeeded, self.all);
        if failure.exit == code::UNREACHABLE {
            message = format!("{message}: {}", failure.message);
        }

        // The exit codes for bad input and an unreachable cluster promise that nothing has changed. So after a partial
        // success, use the general code instead, unless the outcome of a request is unknown.
        let exit = if self.succeeded == 0 || failure.exit == code::UNKNOWN { failure.exit } else { code::FAILURE };
        Err(Failure::new(exit, failure.code, message))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde::Serialize;

    use super::*;

    fn named(jobs: &[&str], input: &str) -> JobSelection {
        JobSelection::of(jobs.iter().map(|&text| text.to_owned()).collect(), input)
    }

    #[test]
    fn ids_come_from_the_command_line_and_from_standard_input() {
        assert_eq!(named(&["a"], ""), JobSelection { texts: vec!["a".to_owned()], is_single: true });
        assert_eq!(named(&[""], "").texts, [""], "the server says what is expected");
        let many = named(&["a", "-", "b", "a"], "\u{feff}x y\r\n\n a \nz");
        assert_eq!((many.texts, many.is_single), (["a", "x y", "z", "b"].map(str::to_owned).to_vec(), false));
        assert_eq!(named(&["-"], "a"), JobSelection { texts: vec!["a".to_owned()], is_single: false });
        assert_eq!(named(&["-"], "").texts.len(), 0);
    }

    struct Done;

    impl Output for Done {
        fn table(&self) -> String {
            String::new()
        }
        fn json(&self) -> impl Serialize {
            "done"
        }
        fn quiet(&self) -> String {
            String::new()
        }
    }

    #[tokio::test]
    async fn a_job_that_fails_does_not_stop_the_others_but_a_silent_cluster_does() {
        let calls = AtomicUsize::new(0);
        let each = async |jobs: Vec<String>| {
            calls.store(0, Ordering::Relaxed);
            let ended = JobSelection { texts: jobs, is_single: false }.run_each(Format::Quiet, async |text: String| {
                calls.fetch_add(1, Ordering::Relaxed);
                match text.as_str() {
                    "unknown" => Err(Failure::other("no such job")),
                    "silent" => Err(Failure::unreachable("no answer")),
                    _ => Ok(Done),
                }
            });
            (ended.await.map_err(|failure| (failure.exit, failure.message)), calls.load(Ordering::Relaxed))
        };
        let jobs = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
        assert_eq!(each(jobs(&["a", "b"])).await, (Ok(0), 2));
        assert_eq!(each(jobs(&[])).await, (Ok(0), 0));
        assert_eq!(each(jobs(&["unknown", "b"])).await, (Err((1, "done for 1 of 2 jobs".to_owned())), 2));
        let (ended, calls) = each(vec!["silent".to_owned(); 1_000]).await;
        assert_eq!(ended, Err((code::UNREACHABLE, "done for 0 of 1000 jobs: no answer".to_owned())));
        assert!(calls <= MAX_CONCURRENT_REQUESTS + 1, "{calls}");
    }

    #[test]
    fn too_many_ids_are_rejected_and_not_truncated() {
        assert!(read_ids(io::repeat(b'a')).unwrap_err().message.ends_with("at most 64 MiB"));
        let short_lines = "a\n".repeat(MAX_STDIN_LINES + 1);
        assert!(read_ids(short_lines.as_bytes()).unwrap_err().message.ends_with("at most 2,000,000 lines"));
    }
}
