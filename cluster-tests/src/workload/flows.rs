//! Flows: pipelines that pass files through an array and use a secret, submitted directly or by a schedule. Beside
//! them, an operator sets retention, takes backups and rotates keys. All use the command line, and record what they read.
//!
//! Each flow has a *word*: a number that it prints, and that seeds its input file. So its outputs are known in advance.
//!
//! Under lasting faults, flows are the only work, and retention removes them during the run. In other runs, the
//! checkers of the other clients require that no job is removed. Retention then comes last, in [`Flows::expire`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use hodei_state::{array::task_id, dependencies::planned_job_id, ids::JobId};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep, timeout};

use super::{jobs, tasks};
use crate::{
    cli::Cli,
    context::RunContext,
    history::{DRIVER, Flow, Found, Note, now_ns},
};

const PIPELINE_FILE: &str = r#"
name = "flow"
params.word = {type = "string"}
defaults.env.WORD = "${params.word}"
defaults.retry = {infrastructure = 100, backoff_initial = "100ms", backoff_max = "1s"}

[jobs.make]
run = 'echo "$WORD"; (cat sent; printf %s "$TOKEN") > made'
secrets = [{name = "token", env = "TOKEN"}]
outputs = "made"

[jobs.each]
array.count = 3
inputs = ["make"]
run = 'echo "$WORD $HODEI_TASK_ID"; (cat made; printf %s "$HODEI_TASK_ID") > part'
outputs = "part"

[jobs.gather]
inputs = ["each"]
run = 'cat ?/part > all'
outputs = "all"
"#;
const SECRET: &str = "correct horse";
/// The word of the schedule's flows.
const SCHEDULED_WORD: u64 = 0;
/// The word of the run's last flow, which [`Flows::expire`] submits.
const LAST_WORD: u64 = 1;
/// The outputs of each flow that are read and compared.
const OUTPUTS: [&str; 6] =
    ["state", "files of gather", "files of each", "files of make", "log of make", "log of task 2"];
const UNFINISHED: &str = "it has not ended";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(50);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const LIST_INTERVAL: Duration = Duration::from_secs(2);
/// The delay after each flow and before each operator command, if the run has other workloads that need CPU time.
const SHARED_INTERVAL: Duration = Duration::from_secs(3);
/// How long commands and the final reads are retried once the run is quiet.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long retention may take. It waits for the archive, which may wait for the rest of a log that a fault has
/// interrupted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a client of this module may take to end.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// What flows must know about their run.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub has_lasting_faults: bool,
    pub has_clock_faults: bool,
    pub has_archive: bool,
    /// Whether the outputs of a few flows fill the nodes' `log_space`.
    pub has_little_space: bool,
}

/// What the clients of this workload share.
#[derive(Debug)]
pub struct Flows {
    context: RunContext,
    cli: Cli,
    dir: PathBuf,
    settings: Settings,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// The word of each acknowledged pipeline.
    words: BTreeMap<String, u64>,
    /// Pipelines that their submitter has read and will not remove. Only retention can remove them.
    settled: Vec<String>,
    /// Pipelines whose tasks are in the history.
    with_recorded_tasks: BTreeSet<String>,
    /// The submission time of the newest flow whose outputs were all read correctly.
    progress_ns: u64,
}

impl Flows {
    /// Stores the secret and the schedule. `cli` works in `dir`.
    ///
    /// # Panics
    /// If the cluster refuses them.
    pub async fn prepare(context: RunContext, cli: Cli, dir: &Path, settings: Settings) -> Arc<Self> {
        let cli = cli.request_timeout(REQUEST_TIMEOUT);
        let flows = Self { context, cli, dir: dir.to_owned(), settings, known: Mutex::default() };

        let avoided = jobs::avoid_manual_agents();
        let attribute = avoided.attribute;
        let operator = avoided.operator;
        let mut file = format!("defaults.constraints = [{{attribute = '{attribute}', operator = '{operator}'}}]\n");
        if !settings.has_lasting_faults {
            // The lease is shorter than an agent's fault, so that such a fault makes the cluster retry the attempt.
            file.push_str("defaults.lost_after = '5s'");
        }
        fs::write(dir.join("flow.toml"), file + PIPELINE_FILE).expect("a file can be written");

        flows.cli.run_with_input(&["secret", "put", "token"], Some(SECRET)).await.expect(0);
        let put = format!("schedule put flows --overlap allow {} --cron", flows.arguments(SCHEDULED_WORD));
        flows.cli.ok(&put.split(' ').chain(["* * * * *"]).collect::<Vec<_>>()).await;
        Arc::new(flows)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().expect("no holder of this lock panics")
    }

    /// Whether a flow was submitted after this time, and all its outputs were read correctly.
    pub fn has_progressed(&self, since_ns: u64) -> bool {
        self.known().progress_ns > since_ns
    }

    /// Runs one flow after the other. Every third comes from the schedule, and every fourth is removed afterwards.
    pub async fn submit(self: Arc<Self>) {
        let (proc, _) = self.context.process();
        for number in (u64::from(proc)..).take_while(|_| !self.context.is_quiet()) {
            let word = if number % 3 == 0 { SCHEDULED_WORD } else { u64::from(proc) * 10_000 + number };
            let asked_ns = now_ns();
            let Some(id) = self.start(proc, word).await else { return };
            if self.read_all(proc, &id, word, || self.context.is_quiet(), false).await {
                let mut known = self.known();
                known.progress_ns = known.progress_ns.max(asked_ns);
            }

            if number % 4 == 0 && !self.context.is_quiet() {
                self.record_tasks(&id).await;
                self.context.history().note(proc, &id, Note::Flow(Flow::Released));
                let _ = self.call(&format!("pipeline remove {id}")).await;
            } else {
                self.known().settled.push(id);
            }
            self.pause().await;
        }
    }

    /// Starts a flow, and returns its id.
    async fn start(&self, proc: u32, word: u64) -> Option<String> {
        let asked_ns = now_ns();
        let command = match word {
            SCHEDULED_WORD => "schedule run flows -o quiet".to_owned(),
            _ => format!("pipeline submit --idempotency-key {word} -o quiet {}", self.arguments(word)),
        };
        self.call_until_ok(&command).await.inspect(|id| self.record_submission(proc, id, word, asked_ns))
    }

    /// Rotates the CA and the secrets key, and takes a backup. Under lasting faults, it then turns retention on and
    /// waits until that has removed a flow.
    pub async fn operate(self: Arc<Self>) {
        for command in ["ca add", "ca use 2", "secret rotate-key", "backup now"] {
            self.pause().await;
            self.call_until_ok(command).await;
        }

        if !self.settings.has_lasting_faults {
            return;
        }

        // With little space, the age is so long that only the shortage of space removes jobs.
        let age = if self.settings.has_little_space { "1h" } else { "15s" };
        self.call_until_ok(&format!("cluster retention --age {age}")).await;
        while !self.context.is_quiet() {
            if let Ok(listed) = self.list_pipelines().await
                && self.known().settled.iter().any(|id| !listed.contains(id))
            {
                return;
            }
            sleep(LIST_INTERVAL).await;
        }
    }

    async fn pause(&self) {
        let until = Instant::now() + if self.settings.has_lasting_faults { RETRY_DELAY } else { SHARED_INTERVAL };
        while Instant::now() < until && !self.context.is_quiet() {
            sleep(RETRY_DELAY).await;
        }
    }

    async fn list_pipelines(&self) -> Result<String, String> {
        self.call("pipeline list --limit 1000 -o quiet").await
    }

    /// Pauses the schedule. A run that is already due still starts.
    pub async fn pause_schedule(&self) {
        self.call_until_ok("schedule pause flows").await;
    }

    /// Records the flows that the schedule has started by itself or whose answer was lost.
    pub async fn record_scheduled(&self) {
        let Some(schedule) = self.call_until_ok("schedule get flows -o json").await else { return };
        let schedule = json(&schedule).inspect_err(|why| self.context.violation(format!("the schedule: {why}")));
        for run in schedule.unwrap_or_default()["runs"].as_array().into_iter().flatten() {
            match run["id"].as_str().filter(|_| run["result"] == "pipeline") {
                Some(id) if self.known().words.contains_key(id) => {}
                Some(id) => self.record_submission(DRIVER, id, SCHEDULED_WORD, 0),
                None if run["result"] == "missed" && self.settings.has_clock_faults => {}
                None => self.context.violation(format!("a run of the schedule has not started: {run}")),
            }
        }
    }

    /// Records where the tasks ran, for all flows whose tasks are not recorded yet.
    pub async fn record_remaining_tasks(&self) {
        let remaining: Vec<String> = self.known().words.keys().cloned().collect();
        let record = async |id: String| self.record_tasks(&id).await;
        stream::iter(remaining).for_each_concurrent(4, record).await;
    }

    /// Records where the tasks of a flow ran, unless that is done already. Runs with lasting faults skip this: no
    /// checker needs it there, and retention may remove the tasks first.
    async fn record_tasks(&self, id: &str) {
        if !self.settings.has_lasting_faults && self.known().with_recorded_tasks.insert(id.to_owned()) {
            tasks::record(&self.context, id, job_of(id, "each")).await;
        }
    }

    /// Reads every flow once more.
    pub async fn audit(&self) {
        let words = self.known().words.clone();
        self.read_last(words).await;
    }

    /// Sets the shortest retention, and reads every flow from the archive. One more flow is submitted meanwhile, to
    /// test that retention waits until a flow is archived.
    pub async fn expire(&self) {
        let earlier = self.known().words.clone();
        self.call_until_ok("cluster retention --age 1s --count 1").await;
        let last = async {
            let id = self.start(DRIVER, LAST_WORD).await;
            self.read_removed(id.map(|id| (id, LAST_WORD)).into_iter().collect()).await;
        };
        tokio::join!(self.read_removed(earlier), last);
    }

    /// Waits until retention has removed these flows, and then reads their outputs.
    async fn read_removed(&self, words: BTreeMap<String, u64>) {
        let by = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            if let Ok(listed) = self.list_pipelines().await
                && words.keys().all(|id| !listed.contains(id))
            {
                break;
            }
            if Instant::now() > by {
                self.context.violation(format!("retention has not removed all of {:?}", words.keys()));
                break;
            }
            sleep(RETRY_DELAY).await;
        }
        self.read_last(words).await;
    }

    async fn read_last(&self, words: BTreeMap<String, u64>) {
        let by = Instant::now() + FINISH_TIMEOUT;
        let read = async |(id, word): (String, u64)| {
            self.read_all(DRIVER, &id, word, || Instant::now() > by, true).await;
        };
        stream::iter(words).for_each_concurrent(4, read).await;
    }

    fn record_submission(&self, proc: u32, id: &str, word: u64, asked_ns: u64) {
        let array = job_of(id, "each");
        let tasks = tasks::NUMBERS.map(|number| task_id(array, number));
        let jobs = [job_of(id, "make"), job_of(id, "gather")].into_iter().chain(tasks);
        let submitted = Flow::Submitted {
            asked_ns,
            outputs: OUTPUTS.len(),
            is_kept: self.settings.has_archive || !self.settings.has_lasting_faults,
            array: array.to_string(),
            jobs: jobs.map(|job| job.to_string()).collect(),
        };

        self.context.history().note(proc, id, Note::Flow(submitted));
        self.known().words.insert(id.to_owned(), word);
    }

    /// Reads and records each output of a flow, and retries errors until `gives_up` returns true. Returns whether all
    /// outputs are correct.
    async fn read_all(&self, proc: u32, id: &str, word: u64, gives_up: impl Fn() -> bool, is_last: bool) -> bool {
        let mut are_all_correct = true;
        for output in OUTPUTS {
            let (expected, found) = loop {
                let (expected, found) = self.read(id, word, output).await;
                match found {
                    Ok(found) => break (expected, Found::Content(found)),

                    // A removed output is a final result. The error of a removed node is not about the output.
                    Err(error) if error.contains("removed") && !error.contains("node was removed") => {
                        break (expected, Found::Removed);
                    }
                    Err(error) if gives_up() => break (expected, Found::Error(error)),
                    Err(error) if error == UNFINISHED => self.wait_for_end(id).await,
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            };

            are_all_correct &= found == Found::Content(expected.clone());
            let has_given_up = matches!(found, Found::Error(_));
            let read = Flow::Read { output: output.to_owned(), expected, found, is_last };
            self.context.history().note(proc, id, Note::Flow(read));
            if has_given_up {
                break;
            }
        }
        are_all_correct
    }

    async fn wait_for_end(&self, id: &str) {
        if self.call(&format!("job wait {} --timeout 5s", job_of(id, "gather"))).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reads an output. Returns its expected content, and the content or the error that was found.
    async fn read(&self, id: &str, word: u64, output: &str) -> (String, Result<String, String>) {
        let job = |name| job_of(id, name);
        let made = [self.input_bytes(word), SECRET.into()].concat();
        let parts = [1, 2, 3].map(|task| (format!("{task}/part"), [&made[..], &[b'0' + task]].concat()));

        let (name, files): (_, BTreeMap<_, _>) = match output {
            "state" => return ("Succeeded".to_owned(), self.end_state(job("gather")).await),
            "log of make" => return (word.to_string(), self.call(&format!("job logs {}", job("make"))).await),
            "log of task 2" => {
                return (format!("{word} 2"), self.call(&format!("job logs {} --task 2", job("each"))).await);
            }
            "files of make" => ("make", [("made".to_owned(), made)].into()),
            "files of each" => ("each", parts.into()),
            _ => ("gather", [("all".to_owned(), parts.map(|(_, part)| part).concat())].into()),
        };

        let to = tempfile::tempdir_in(&self.dir).expect("a directory can be made");
        let downloaded = self.call(&format!("job download {} --to {}", job(name), to.path().display())).await;
        (summary(&files), downloaded.map(|_| summary(&files_in(to.path(), ""))))
    }

    /// The state in which a job has ended. The error is [`UNFINISHED`] until then.
    async fn end_state(&self, job: JobId) -> Result<String, String> {
        let job = json(&self.call(&format!("job get {job} -o json")).await?)?;
        match job["state"].as_str() {
            Some(state) if !job["finished_at"].is_null() => Ok(state.to_owned()),
            _ => Err(UNFINISHED.to_owned()),
        }
    }

    /// The content of a flow's input file.
    fn input_bytes(&self, word: u64) -> Vec<u8> {
        let mut bytes = vec![0; if self.settings.has_little_space { 128 << 10 } else { 16 << 10 }];
        SmallRng::seed_from_u64(word).fill_bytes(&mut bytes);
        bytes
    }

    /// Writes the input file of a flow, and returns the command-line arguments that submit the flow.
    fn arguments(&self, word: u64) -> String {
        let dir = self.dir.join(word.to_string());
        fs::create_dir_all(&dir)
            .and_then(|()| fs::write(dir.join("sent"), self.input_bytes(word)))
            .expect("a file can be written");
        format!("-f flow.toml --param word={word} --input-file {word}/sent")
    }

    /// Repeats a command until it succeeds. If it never does, that is a violation.
    async fn call_until_ok(&self, command: &str) -> Option<String> {
        let mut quiet_since = None;
        loop {
            let why = match self.call(command).await {
                Ok(printed) => return Some(printed),
                Err(why) => why,
            };
            if self.context.is_quiet() && quiet_since.get_or_insert_with(Instant::now).elapsed() > FINISH_TIMEOUT {
                self.context.violation(format!("`{command}` has never succeeded: {why}"));
                return None;
            }
            eprintln!("`{command}`: {why}");
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs a command whose arguments are separated by spaces. Returns what it has printed.
    async fn call(&self, command: &str) -> Result<String, String> {
        let arguments: Vec<_> = command.split(' ').collect();
        // Look the addresses up for each command, because faults move nodes. A damaged node has a loopback address
        // until its id is known again, and is left out.
        let nodes = self.context.endpoints().into_iter().map(|node| node.address);
        let servers = nodes.filter(|node| !node.ip().is_loopback()).map(|node| node.to_string());
        // Save the servers instead of setting `HODEI_SERVER`, so that a command starts at the node that responded last.
        // Otherwise each command would wait for a partitioned node, and retention would remove outputs before they are
        // read.
        let cli = self.cli.clone().at(servers).saved_as_default();

        let output = timeout(COMMAND_TIMEOUT, cli.run(&arguments)).await.map_err(|_| "no answer".to_owned())?;
        // A warning about an incomplete log counts as a failure, whatever the exit code is.
        let is_whole = !["may be incomplete", "has lost"].iter().any(|note| output.stderr.contains(note));
        if output.code == 0 && is_whole { Ok(output.text()) } else { Err(output.stderr.trim().to_owned()) }
    }
}

fn job_of(pipeline: &str, name: &str) -> JobId {
    planned_job_id(pipeline.parse().expect("it is the id of a pipeline"), name)
}

fn json(text: &str) -> Result<Value, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

fn files_in(dir: &Path, prefix: &str) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = format!("{prefix}{}", entry.file_name().display());
        if let Ok(bytes) = fs::read(entry.path()) {
            files.insert(name, bytes);
        } else {
            files.extend(files_in(&entry.path(), &format!("{name}/")));
        }
    }
    files
}

/// The name, the size and the start of the digest of each file.
fn summary(files: &BTreeMap<String, Vec<u8>>) -> String {
    let one = |(name, bytes): (&String, &Vec<u8>)| {
        let digest: String = Sha256::digest(bytes)[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{name} {} {digest}", bytes.len())
    };
    files.iter().map(one).collect::<Vec<_>>().join(", ")
}
