//! Flows: pipelines that pass a file and a secret through an array and a gang. The checker `flows` judges what is read of them.
//!
//! ```text
//! sent ─► made ─┬─► part (3 tasks) ──┬─► all
//!               └─► share (2 ranks) ─┘
//! ```
//!
//! Each job is named after its output, and [`crate::programs`] computes it. Half of the flows share a few input files,
//! so bundles are reused while retention removes them. Some files are small enough to be sent inline, and the others
//! are uploaded.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use cluster_tests::{
    Client,
    context::{RunContext, within},
    history::{DRIVER, Flow, Found, Note, now_ns},
    workload::{jobs, tasks},
};
use futures::{StreamExt as _, stream};
use hodei_proto::v1::{
    CancelPipelineRequest, GetJobRequest, GetPipelineRequest, JobSelector, ListPipelinesRequest, PutSecretRequest,
    RemovePipelineRequest, RunPipelineRequest, SubscribeLogsRequest, file_selector::Of, log_event::Kind,
    pipeline_service_client::PipelineServiceClient, secret_service_client::SecretServiceClient,
};
use hodei_state::{array::task_id, dependencies::planned_job_id, ids::JobId};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IteratorRandom as _};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, transport::Channel};
use uuid::Uuid;

use super::requests::{RETRY_DELAY, any_client, is_removed, retry_until_ok};
use crate::{
    files::{self, Files},
    plan::{Plan, Workload},
};

const JOBS: &str = r#"
name = "flow"
params.word = {type = "string"}
defaults.env.WORD = "${params.word}"
defaults.lost_after = "5s"
defaults.retry = {infrastructure = 100, backoff_initial = "100ms", backoff_max = "1s"}
jobs.made = {run = "made", outputs = "made", secrets = [{name = "token", env = "TOKEN"}]}
jobs.part = {run = "part", outputs = "part", inputs = ["made"], array.count = 3}
"#;
/// The workload `Jobs` has no gang, because its checkers do not model the reservations that a gang makes.
const END_WITHOUT_GANG: &str = r#"jobs.all = {run = "all", outputs = "all", inputs = ["part"]}"#;
const END_WITH_GANG: &str = r#"
jobs.share = {run = "share", outputs = "share", inputs = ["made"], machines = 2}
jobs.all = {run = "all", outputs = "all", inputs = ["part", "share"]}
"#;
const SECRET: &str = "correct horse";
/// The sizes of the input files. A flow's input seed chooses the size and the content of its file.
const INPUT_SIZES: [usize; 4] = [100, 2_000, 3_000, 70_000];
/// The outputs of each flow that are read and compared.
const OUTPUTS: [Output; 6] = [
    Output::State,
    Output::Files("all"),
    Output::Files("part"),
    Output::Files("made"),
    Output::Log("made", None),
    Output::Log("part", Some(2)),
];
/// One flow in this many is cancelled.
const CANCELLED_ONE_IN: u32 = 6;
/// One flow in this many is removed by its owner.
const REMOVED_ONE_IN: u32 = 5;
const REREAD_INTERVAL: Duration = Duration::from_millis(600);
const FLOW_INTERVAL: Duration = Duration::from_millis(600);
const LOG_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the final audit may retry its reads.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long retention may take to remove all pipelines. Retention waits for the archiver, and the archiver may wait for
/// a log whose upload a fault has interrupted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug)]
enum Output {
    /// The state of the last job.
    State,
    Files(&'static str),
    /// The log of a job, or of one of its tasks.
    Log(&'static str, Option<u32>),
}

pub struct Flows {
    context: RunContext,
    has_gang: bool,
    /// Whether the checker `overcommit` judges the run, and so needs to know where tasks ran.
    records_tasks: bool,
    /// Whether retention must keep the outputs readable.
    is_kept: bool,
    /// The input seed of each flow whose outputs have been read once, by pipeline id.
    input_seeds: Mutex<BTreeMap<String, usize>>,
}

impl Flows {
    /// Stores the secret that all flows use.
    pub async fn prepare(context: &RunContext, plan: &Plan) -> Arc<Self> {
        let secret =
            &PutSecretRequest { id: Uuid::now_v7().to_string(), name: "token".to_owned(), value: SECRET.into() };
        let put =
            |client: Client| async move { SecretServiceClient::new(client.channel()).put_secret(secret.clone()).await };
        retry_until_ok(context, put).await;
        Arc::new(Self {
            context: context.clone(),
            has_gang: plan.workload == Workload::Batch,
            records_tasks: plan.workload == Workload::Jobs,
            is_kept: plan.keeps_outputs(),
            input_seeds: Mutex::default(),
        })
    }

    fn input_seeds(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.input_seeds.lock().expect("no holder of this lock panics")
    }

    fn note(&self, id: &str, flow: Flow) {
        self.context.history().note(DRIVER, id, Note::Flow(flow));
    }

    /// Runs one flow after the other, until the run is quiet.
    pub async fn submit(self: Arc<Self>) {
        let (_, mut rng) = self.context.process();
        while !self.context.is_quiet() {
            // Half of the flows draw from only a few seeds, so that they share input bundles.
            let seed_count = if rng.random() { INPUT_SIZES.len() } else { 1_000_000 };
            let input_seed = rng.random_range(0..seed_count);
            let asked_ns = now_ns();
            let id = self.start(input_seed).await;
            if self.has_gang && rng.random_ratio(1, CANCELLED_ONE_IN) {
                RunContext::pause(&mut rng, FLOW_INTERVAL).await;
                self.cancel(&id).await;
                continue;
            }

            // Read each output once, which waits for the flow to finish.
            self.note_submission(&id, asked_ns);
            for output in OUTPUTS {
                while self.read(&id, input_seed, output, false).await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
            }
            if self.records_tasks {
                tasks::record(&self.context, &id, job_of(&id, "part")).await;
            }
            self.input_seeds().insert(id.clone(), input_seed);

            // Remove some flows. Record that first, because the removal may take effect even if its request fails.
            if rng.random_ratio(1, REMOVED_ONE_IN) {
                self.note(&id, Flow::Released);
                let request = RunContext::ask(RemovePipelineRequest { id, from_archive: false });
                let _ = within(pipelines(&any_client(&self.context)).remove_pipeline(request)).await;
            }
            RunContext::pause(&mut rng, FLOW_INTERVAL).await;
        }
    }

    fn note_submission(&self, id: &str, asked_ns: u64) {
        let array = job_of(id, "part");
        let tasks = tasks::NUMBERS.map(|number| task_id(array, number));
        let jobs = [job_of(id, "made"), job_of(id, "all")].into_iter().chain(tasks);

        let array = array.to_string();
        let jobs = jobs.map(|job| job.to_string()).collect();
        self.note(id, Flow::Submitted { asked_ns, outputs: OUTPUTS.len(), is_kept: self.is_kept, array, jobs });
    }

    /// Uploads the input of a flow and submits its pipeline. Returns the pipeline's id.
    async fn start(&self, input_seed: usize) -> String {
        let packed = &files::pack("sent", input_bytes(input_seed));
        let digest = retry_until_ok(&self.context, |client| files::upload(client.channel(), packed, None)).await;

        // Build the pipeline file. Keep its jobs away from the manual agents of the workload `late`.
        let avoided = jobs::avoid_manual_agents();
        let constraint = format!("{{attribute = '{}', operator = '{}'}}", avoided.attribute, avoided.operator);
        let last_jobs = if self.has_gang { END_WITH_GANG } else { END_WITHOUT_GANG };
        let request = &RunPipelineRequest {
            id: Uuid::now_v7().to_string(),
            file: format!("defaults.constraints = [{constraint}]{JOBS}{last_jobs}"),
            params: [("word".to_owned(), input_seed.to_string())].into(),
            bundles: vec![digest],
            ..RunPipelineRequest::default()
        };

        let submit = |client: Client| async move {
            match pipelines(&client).run_pipeline(RunContext::ask(request.clone())).await {
                Ok(_) => Ok(()),
                // The cluster has lost the input, which violates S19. Upload it again, so that the retry can succeed.
                Err(status) if status.code() == Code::NotFound => {
                    self.context
                        .violation(format!("S19: an upload was acknowledged, but is lost: {}", status.message()));
                    files::upload(client.channel(), packed, None).await?;
                    Err(status)
                }
                // If the first response was lost, retention may have removed the pipeline before this retry.
                Err(status) if status.message().contains("removed") => Ok(()),
                Err(status) => Err(status),
            }
        };
        retry_until_ok(&self.context, submit).await;
        request.id.clone()
    }

    /// Cancels a pipeline, and waits until it has ended.
    async fn cancel(&self, id: &str) {
        let has_ended = |client: Client| async move {
            let cancel = CancelPipelineRequest { pipeline: id.to_owned(), ..Default::default() };
            let get = GetPipelineRequest { pipeline: id.to_owned(), limit: 1, ..Default::default() };
            let asking = async {
                pipelines(&client).cancel_pipeline(RunContext::ask(cancel)).await?;
                pipelines(&client).get_pipeline(RunContext::ask(get)).await
            };
            match asking.await.map(|answer| answer.into_inner().pipeline.unwrap_or_default()) {
                Ok(pipeline) if pipeline.jobs_ended == pipeline.jobs => Ok(()),
                Ok(_) => Err(Status::unavailable("the cancelled pipeline has not ended")),
                Err(status) if status.code() == Code::NotFound => Ok(()),
                Err(status) => Err(status),
            }
        };
        retry_until_ok(&self.context, has_ended).await;
    }

    /// Reads outputs of earlier flows at random nodes, until the run is quiet.
    pub async fn reread(self: Arc<Self>) {
        let (_, mut rng) = self.context.process();
        let reads = stream::repeat_with(|| {
            let flow = self.input_seeds().iter().map(|(id, input_seed)| (id.clone(), *input_seed)).choose(&mut rng);
            flow.zip(OUTPUTS.into_iter().choose(&mut rng))
        });
        let read = async |chosen: Option<((String, usize), Output)>| {
            if let Some(((id, input_seed), output)) = chosen {
                let _ = self.read(&id, input_seed, output, false).await;
            }
            sleep(REREAD_INTERVAL).await;
        };
        // Read concurrently, so that an unresponsive node does not delay the reads at other nodes.
        reads.take_while(|_| std::future::ready(!self.context.is_quiet())).for_each_concurrent(4, read).await;
    }

    /// Waits until retention has removed all pipelines.
    pub async fn wait_for_removal(&self) {
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        let list =
            |client: Client| async move { pipelines(&client).list_pipelines(ListPipelinesRequest::default()).await };
        while !retry_until_ok(&self.context, list).await.into_inner().pipelines.is_empty() {
            if Instant::now() > deadline {
                return self.context.violation("retention has not removed all pipelines".to_owned());
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reads every flow once more.
    pub async fn audit(&self) {
        let deadline = Instant::now() + AUDIT_TIMEOUT;
        let read = async |(id, input_seed): (String, usize)| {
            for output in OUTPUTS {
                while let Err(status) = self.read(&id, input_seed, output, true).await {
                    if Instant::now() > deadline {
                        self.note_read(&id, input_seed, output, Found::Error(status.message().to_owned()), true);
                        break;
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        };
        let flows = self.input_seeds().clone();
        stream::iter(flows).for_each_concurrent(8, read).await;
    }

    /// Reads an output at a random node, and records the result. Transient errors are returned instead of recorded.
    async fn read(&self, id: &str, input_seed: usize, output: Output, is_last: bool) -> Result<(), Status> {
        let client = any_client(&self.context);
        let job = match output {
            Output::State => job_of(id, "all").to_string(),
            Output::Files(name) | Output::Log(name, None) => job_of(id, name).to_string(),
            Output::Log(name, Some(task)) => format!("{}[{task}]", job_of(id, name)),
        };
        let selector = JobSelector { text: job };

        // Fetch the output as text that can be compared with the expected value.
        let content = match output {
            Output::State => end_state(&client, selector.clone()).await,
            Output::Files(_) => {
                files::download(client.channel(), Of::Job(selector.clone())).await.map(|it| summary(&it))
            }
            Output::Log(..) => timeout(LOG_TIMEOUT, log(&client, selector.clone()))
                .await
                .map_err(|_| Status::unavailable("no answer"))?,
        };

        let found = match content {
            Ok(content) => Found::Content(content),
            Err(status) if matches!(status.code(), Code::NotFound | Code::DataLoss) => {
                self.classify_missing_output(&client, selector, &status).await?
            }
            Err(status) => return Err(status),
        };

        self.note_read(id, input_seed, output, found, is_last);
        Ok(())
    }

    /// Decides what to record for an output that a node reports as permanently missing. Only removal excuses that.
    /// Any other error is recorded as the output's content, so that the checker rejects it.
    async fn classify_missing_output(
        &self,
        client: &Client,
        job: JobSelector,
        read_error: &Status,
    ) -> Result<Found, Status> {
        match end_state(client, job).await {
            Ok(_) if self.is_kept && is_removed(read_error) => Ok(Found::Removed),
            Ok(_) => Ok(Found::Content(read_error.message().to_owned())),
            Err(job_error) if is_removed(&job_error) => Ok(Found::Removed),
            Err(job_error) if job_error.code() == Code::NotFound => Ok(Found::Content(job_error.message().to_owned())),
            Err(job_error) => Err(job_error),
        }
    }

    fn note_read(&self, id: &str, input_seed: usize, output: Output, found: Found, is_last: bool) {
        self.note(
            id,
            Flow::Read { output: format!("{output:?}"), expected: self.expected(input_seed, output), found, is_last },
        );
    }

    fn expected(&self, input_seed: usize, output: Output) -> String {
        let made = [input_bytes(input_seed), SECRET.into()].concat();
        let of_task = |task: u8| [&made[..], &[b'0' + task]].concat();
        match output {
            Output::State => "Succeeded".to_owned(),
            Output::Log(_, None) => format!("{input_seed}\n"),
            Output::Log(_, Some(task)) => format!("{input_seed} {task}\n"),
            Output::Files("made") => summary(&[("made".to_owned(), made.clone())].into()),
            Output::Files("part") => summary(&[1, 2, 3].map(|task| (format!("{task}/part"), of_task(task))).into()),
            Output::Files(_) => {
                let ranks = if self.has_gang { 0..2 } else { 0..0 };
                summary(&[("all".to_owned(), (1..=3).chain(ranks).flat_map(of_task).collect())].into())
            }
        }
    }
}

fn pipelines(client: &Client) -> PipelineServiceClient<Channel> {
    PipelineServiceClient::new(client.channel())
}

fn job_of(pipeline: &str, name: &str) -> JobId {
    planned_job_id(pipeline.parse().expect("it is the id of a pipeline"), name)
}

fn input_bytes(input_seed: usize) -> Vec<u8> {
    let mut bytes = vec![0; INPUT_SIZES[input_seed % INPUT_SIZES.len()]];
    SmallRng::seed_from_u64(input_seed as u64).fill_bytes(&mut bytes);
    bytes
}

/// The name, the size and a hash of each file.
fn summary(files: &Files) -> String {
    let one =
        |(name, bytes): (&String, &Vec<u8>)| format!("{name} {} {:x}", bytes.len(), xxhash_rust::xxh3::xxh3_64(bytes));
    files.iter().map(one).collect::<Vec<_>>().join(", ")
}

async fn end_state(client: &Client, job: JobSelector) -> Result<String, Status> {
    let request = RunContext::ask(GetJobRequest { job: Some(job), ..GetJobRequest::default() });
    let job = within(client.jobs().get_job(request)).await?.into_inner().job.unwrap_or_default();
    if job.finished_at_ms == 0 {
        Err(Status::unavailable("it has not ended"))
    } else {
        Ok(format!("{:?}", job.state()))
    }
}

/// The log of a job's last attempt. The error is `DataLoss` if the node reports that lines are gone for good.
async fn log(client: &Client, job: JobSelector) -> Result<String, Status> {
    let request = SubscribeLogsRequest { job: Some(job), ..SubscribeLogsRequest::default() };
    let mut events = client.logs().subscribe_logs(request).await?.into_inner();
    let mut text = String::new();
    while let Some(event) = events.message().await? {
        match event.kind {
            Some(Kind::Batch(batch)) => text += &String::from_utf8_lossy(&batch.data),
            Some(Kind::AttemptEnd(end)) if end.complete => return Ok(text),
            Some(Kind::AttemptEnd(end)) if end.gone => return Err(Status::data_loss("lines are gone for good")),
            _ => {}
        }
    }
    Err(Status::unavailable("the log is not complete"))
}
