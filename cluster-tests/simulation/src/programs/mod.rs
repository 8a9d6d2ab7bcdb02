//! What the jobs of the workloads do on a model agent.
//!
//! These programs see what really runs. So they report a violation if a worker exceeds its capacity, or if two attempts
//! of a job overlap.

mod training;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    rc::Rc,
    task::Poll,
    time::Duration,
};

use cluster_tests::{
    context::RunContext,
    history::{Capacity, DRIVER, InventoryItem, Mark, MarkKind, Note, seeded::Lines},
    workload,
};
use futures::FutureExt as _;
use hodei_agent::host::clock::BootTime;
use hodei_fleet::{
    process::{Outputs, Process, Program},
    sleep_duration,
};
use hodei_proto::v1::{AttemptRef, JobSpec, SmallBundle, command::Kind, file_selector::Of};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};
use tonic::{Code, Status, transport::Channel};

use crate::files::{self, Files, Packed};

/// The name of the program of witnessed jobs.
pub const WITNESS: &str = "witness";
const BEAT_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_millis(300);
const PRINT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a job of a flow computes.
const STEP_DURATION: Duration = Duration::from_millis(300);

pub struct Programs {
    context: RunContext,
    /// The running and the frozen attempts, by job id and number.
    running: RefCell<BTreeMap<(String, u32), Running>>,
    /// The highest attempt of each job that has started.
    newest: RefCell<BTreeMap<String, u32>>,
    /// The ranks that have started in each round of a gang. The key is the gang's array and the round's fence.
    rounds: RefCell<BTreeMap<(String, u64), BTreeSet<String>>>,
    /// The tasks that save checkpoints. They are kept here so that a save can outlive the attempt that began it.
    saves: RefCell<JoinSet<()>>,
}

struct Running {
    worker: String,
    needs: Capacity,
    deadline: watch::Receiver<BootTime>,
}

impl Running {
    fn is_frozen(&self) -> bool {
        *self.deadline.borrow() <= BootTime::now()
    }
}

/// An attempt counts as running until this guard is dropped.
struct RunningGuard<'a> {
    programs: &'a Programs,
    attempt: (String, u32),
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        self.programs.running.borrow_mut().remove(&self.attempt);
    }
}

/// One attempt on a worker.
struct Attempt {
    programs: Rc<Programs>,
    process: Process,
    id: AttemptRef,
    spec: JobSpec,
    worker: String,
}

impl Programs {
    pub fn new(context: RunContext) -> Rc<Self> {
        Rc::new(Self {
            context,
            running: RefCell::default(),
            newest: RefCell::default(),
            rounds: RefCell::default(),
            saves: RefCell::default(),
        })
    }

    pub fn on(self: &Rc<Self>, worker: &str, offered: Capacity) -> Program {
        let programs = Rc::clone(self);
        let worker = worker.to_owned();
        Rc::new(move |process| {
            let id = process.run.attempt.clone().unwrap_or_default();
            let spec = process.run.spec.clone().unwrap_or_default();
            Attempt { programs: Rc::clone(&programs), process, id, spec, worker: worker.clone() }
                .run(offered)
                .boxed_local()
        })
    }

    pub fn processes(&self) -> Vec<InventoryItem> {
        self.list(|_| true)
    }

    pub fn unfrozen_processes(&self) -> Vec<InventoryItem> {
        self.list(|running| !running.is_frozen())
    }

    fn list(&self, is_wanted: impl Fn(&Running) -> bool) -> Vec<InventoryItem> {
        let item = |((job, attempt), running): (&(String, u32), &Running)| InventoryItem {
            what: "process".to_owned(),
            id: running.worker.clone(),
            owner: format!("{job}/{attempt}"),
        };
        self.running.borrow().iter().filter(|(_, running)| is_wanted(running)).map(item).collect()
    }
}

impl Attempt {
    async fn run(self, offered: Capacity) {
        let Some(guard) = self.register(offered) else { return };
        let outputs = tokio::select! {
            biased;
            () = poll_fn(|_| self.poll_superseded()) => return,
            outputs = self.execute() => outputs,
        };
        drop(guard);

        let Some(packed) = outputs else { return self.process.exit(Outputs::None) };
        if packed.is_small() && self.process.run.takes_small_outputs {
            let small = SmallBundle { bundle: Some(packed.bundle.clone()), data: packed.bytes.clone() };
            self.process.exit(Outputs::WithResult(small));
            self.process.upload_wanted().await;
        }
        let digest =
            self.retry_transfer(async |channel| files::upload(channel, &packed, Some(self.id.clone())).await).await;
        self.process.exit(Outputs::Uploaded(digest));
    }

    /// Checks S3 whenever the attempt executes: a later attempt must not have started.
    fn poll_superseded(&self) -> Poll<()> {
        let AttemptRef { job_id: job, attempt, .. } = &self.id;
        let newest = self.programs.newest.borrow()[job];
        if newest == *attempt {
            return Poll::Pending;
        }

        self.programs
            .context
            .violation(format!("S3: attempt {attempt} of job {job} runs after attempt {newest} began"));
        Poll::Ready(())
    }

    /// Counts the attempt as running, and checks S3 and S14. Returns `None` if another attempt of the job still runs.
    fn register(&self, offered: Capacity) -> Option<RunningGuard<'_>> {
        let Self { programs, id: AttemptRef { job_id: job, attempt, .. }, worker, .. } = self;
        let mut running = programs.running.borrow_mut();
        let mut of_job = running.range((job.clone(), 0)..=(job.clone(), u32::MAX));
        if let Some(((_, other), _)) = of_job.find(|(_, other)| !other.is_frozen()) {
            programs.context.violation(format!("S3: attempts {other} and {attempt} of job {job} run at once"));
            return None;
        }
        programs.newest.borrow_mut().entry(job.clone()).and_modify(|it| *it = *attempt.max(it)).or_insert(*attempt);

        let resources = self.spec.resources.clone().unwrap_or_default();
        let needs =
            Capacity { slots: 1, cpu_millis: resources.cpu_millis, memory_mb: resources.memory_mb, reserved: false };
        let key = (job.clone(), *attempt);
        running.insert(key.clone(), Running { worker: worker.clone(), needs, deadline: self.process.deadline() });

        // S14: the attempts on this worker must together fit into its capacity.
        let exceeds = |resource: fn(&Capacity) -> u64| {
            let on_worker = running.values().filter(|other| other.worker == *worker && !other.is_frozen());
            let used: u64 = on_worker.map(|other| resource(&other.needs)).sum();
            used > resource(&offered)
        };
        if exceeds(|it| it.slots) || exceeds(|it| it.cpu_millis) || exceeds(|it| it.memory_mb) {
            programs.context.violation(format!("S14: with job {job}, worker {worker} runs more than it has room for"));
        }
        Some(RunningGuard { programs, attempt: key })
    }

    /// Runs the job's program. Returns its outputs, if it has any.
    async fn execute(&self) -> Option<Packed> {
        match self.spec.command.as_ref()?.kind.as_ref()? {
            Kind::Script(script) => return Some(self.step_of_flow(script.content.trim()).await),
            Kind::Shell(_) if self.spec.name == workload::training::NAME => self.train().await,
            Kind::Shell(_) if self.spec.name == "printer" => loop {
                self.process.print(1, &"x".repeat(4_000));
                sleep(PRINT_INTERVAL).await;
            },
            Kind::Shell(shell) => match (option(&shell.args, "--for-ms"), option(&shell.args, "--lines")) {
                (Some(ms), Some(lines)) => self.witness(Duration::from_millis(ms), lines).await,
                _ => sleep(sleep_duration(&self.spec).unwrap_or_default()).await,
            },
        }
        None
    }

    /// Writes marks and prints seeded lines, as the program `witness` of the cluster tests does.
    async fn witness(&self, duration: Duration, lines_per_beat: u64) {
        let AttemptRef { job_id: job, attempt, fence } = self.id.clone();
        let mark = |mark, lines| {
            let mark = Mark { mark, attempt, fence, worker: self.worker.clone(), lines, is_reused: false };
            self.programs.context.history().note(DRIVER, &job, Note::Witness(mark));
        };
        let lines = Lines { job: job.clone(), attempt };
        let until = Instant::now() + duration;
        let mut printed = [0; 2];

        mark(MarkKind::Start, None);
        while Instant::now() < until {
            mark(MarkKind::Beat, Some(printed.iter().sum()));
            for line in 0..lines_per_beat {
                // Every third line goes to stderr (stream 2). Each stream numbers its lines separately.
                let stream: u8 = if line % 3 == 2 { 2 } else { 1 };
                let number = &mut printed[usize::from(stream - 1)];
                self.process.print(stream, &lines.line(stream.into(), *number));
                *number += 1;
            }
            sleep(BEAT_INTERVAL.min(until - Instant::now())).await;
        }
        mark(MarkKind::End, Some(printed.iter().sum()));
    }

    /// Computes the output of one job of a flow ([`crate::workload::flows`]).
    async fn step_of_flow(&self, step: &str) -> Packed {
        let inputs =
            self.retry_transfer(async |channel| files::download(channel, Of::Attempt(self.id.clone())).await).await;
        let task = self.variable("HODEI_TASK_ID");
        self.process.print(1, format!("{} {task}", self.variable("WORD")).trim_end());
        if step == "share" {
            self.meet_other_ranks().await;
        }
        sleep(STEP_DURATION).await;

        let content = match step {
            "made" => [
                contents_named(&inputs, "sent"),
                self.process.run.secrets.iter().flat_map(|it| it.value.bytes()).collect(),
            ],
            "all" => [contents_named(&inputs, "part"), contents_named(&inputs, "share")],
            _ => [contents_named(&inputs, "made"), task.into()],
        };
        files::pack(step, content.concat())
    }

    /// Waits until all ranks of this round have started, as an MPI program does.
    async fn meet_other_ranks(&self) {
        let round = (self.variable("HODEI_ARRAY_ID").to_owned(), self.id.fence);
        let rank = self.variable("HODEI_RANK").to_owned();
        let rounds = &self.programs.rounds;
        rounds.borrow_mut().entry(round.clone()).or_default().insert(rank);
        while rounds.borrow()[&round].len().to_string() != self.variable("HODEI_MACHINES") {
            sleep(BEAT_INTERVAL).await;
        }
    }

    fn variable(&self, name: &str) -> &str {
        self.spec.env.get(name).map_or("", String::as_str)
    }

    /// Retries a transfer through the worker's current node until it succeeds.
    async fn retry_transfer<T>(&self, transfer: impl AsyncFn(Channel) -> Result<T, Status>) -> T {
        loop {
            let gateway = self.process.gateway.borrow().clone();
            if let Some(channel) = gateway {
                match transfer(channel).await {
                    Ok(done) => return done,
                    Err(status) if matches!(status.code(), Code::NotFound | Code::DataLoss) => {
                        let text = format!("S19: the files of job {}: {}", self.id.job_id, status.message());
                        self.programs.context.violation(text);
                    }
                    Err(status) => tracing::info!(job = self.id.job_id, "a transfer failed: {}", status.message()),
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn option(arguments: &[String], name: &str) -> Option<u64> {
    arguments.iter().skip_while(|argument| *argument != name).nth(1)?.parse().ok()
}

/// The contents of all files with this name, in the order of their folders.
fn contents_named(files: &Files, name: &str) -> Vec<u8> {
    files.iter().filter(|(path, _)| path.ends_with(name)).flat_map(|(_, content)| content.clone()).collect()
}
