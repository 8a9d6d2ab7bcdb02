//! Ana has a marker in every field, log and file. Bob calls every row of the table of operations, and must never see it.
//! Ana makes the same requests, which shows that they are well-formed and that the row's [`Disclosure`] is true.

use std::fs;

use cluster_tests::{Cli, Client, Cluster, client::shell, cluster::SETTLE_TIMEOUT};
use hodei_proto::v1::{self, file_selector::Of};
use hodei_server::operations::{self, Disclosure, Operation};
use prost::{
    Message,
    bytes::{Buf as _, BufMut as _},
};
use tokio::{io::AsyncBufReadExt as _, time::timeout};
use tonic::{
    Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use super::{client, first_bundle, selector};
use crate::jobs::http::Ui;

const MARKER: &str = "m4rk3r";
const PIPELINE: &str = "name = 'work'\ndescription = 'm4rk3r'\n[params.word]\ndefault = 'm4rk3r'\n\
    [jobs.good]\nrun = 'echo m4rk3r | tee m4rk3r'\noutputs = ['m4rk3r']\n[jobs.bad]\nrun = 'true'\nworking_directory = '/m4rk3r'\n";

/// What Ana has. Her schedule, her template, a service and the provider are named `work`.
struct Objects {
    ended: Vec<String>,
    marked: String,
    waiting: String,
    pipeline: String,
    digests: Vec<String>,
}

impl Objects {
    async fn create(cluster: &Cluster, ana: &Cli) -> Self {
        let (admin, file) = (cluster.cli(), cluster.dir().join("work.toml").display().to_string());
        fs::write(&file, PIPELINE).unwrap();
        fs::write(cluster.dir().join(MARKER), MARKER).unwrap();
        admin.ok(&["team", "put", "web", "--member", "ana"]).await;
        admin.run_with_input(&["secret", "put", MARKER, "--everybody"], Some("some value")).await.expect(0);
        let submit = async |flags: &str, command: &[&str]| {
            ana.ok(&[&["-o", "quiet", "job", "submit"], &flags.split(' ').collect::<Vec<_>>()[..], &["--"], command]
                .concat())
                .await
        };
        let flags = "--env WORD=m4rk3r --label tag=m4rk3r --secret m4rk3r=SECRET --input-file m4rk3r --output-file m4rk3r --queue m4rk3r";
        let script = "echo m4rk3r; echo word=m4rk3r > $HODEI_VALUES";
        let plain = submit(flags, &["sh", "-c", script]).await;
        let broken = submit("--working-directory /m4rk3r", &["true"]).await;
        let waiting = submit("--constraint label.m4rk3r=m4rk3r", &["true"]).await;
        let cancelled = submit("--hold --service work=m4rk3r,port=1,env=WORD=m4rk3r", &["true"]).await;
        ana.ok(&["job", "cancel", &cancelled, "--reason", MARKER]).await;
        let marked = submit("--hold", &["true"]).await;
        ana.ok(&["job", "mark", &marked, "--failed", "--reason", MARKER]).await;
        ana.ok(&["job", "update", &waiting, "--progress", MARKER]).await;
        let tasks = Some(v1::Array { entries: vec![MARKER.to_owned()], ..v1::Array::default() });
        let client = client(cluster, "ana");
        let array =
            client.submit(v1::JobSpec { array: tasks, ..shell("sh", &["-c", script]) }, SETTLE_TIMEOUT).await.unwrap();
        ana.ok(&["template", "put", "work", "-f", &file, "--team", "web"]).await;
        ana.ok(&["schedule", "put", "work", "-f", &file, "--cron=0 0 29 2 *"]).await;
        ana.ok(&["schedule", "run", "work"]).await;
        let mut ended = vec![plain, broken, cancelled, format!("{array}[1]"), array];
        for name in ["good", "bad"] {
            ended.push(ana.json(&["job", "get", name]).await["id"].as_str().unwrap().to_owned());
        }
        for job in ended.iter().rev() {
            ana.run(&["job", "wait", job]).await;
        }
        let pipeline = ana.ok(&["-o", "quiet", "pipeline", "list"]).await;
        let digests = vec![
            first_bundle(&client, &ended[0], true).await.digest,
            first_bundle(&client, &ended[0], false).await.digest,
        ];
        admin.ok(&["provider", "add", "work", "--kind", "process"]).await;
        Self { ended, marked, waiting, pipeline, digests }
    }

    /// Requests for an RPC that name each object in each way.
    fn requests(&self, rpc: &str) -> Vec<Vec<u8>> {
        macro_rules! one {
            ($type:ident { $($field:ident: $value:expr),* }) => {{
                let mut request = v1::$type::default();
                $(request.$field = $value.into();)*
                request.encode_to_vec()
            }};
        }
        let jobs = |request: &dyn Fn(v1::JobSelector) -> Vec<u8>| {
            self.ended.iter().map(|job| request(selector(job))).collect::<Vec<_>>()
        };
        let files = |request: &dyn Fn(v1::FileSelector) -> Vec<u8>| {
            let of = [Of::Job(selector(&self.ended[0])), Of::Pipeline(self.pipeline.clone())];
            let outputs = |of: &Of| v1::FileSelector { of: Some(of.clone()), ..v1::FileSelector::default() };
            let selectors =
                of.iter().flat_map(|of| [true, false].map(|inputs| v1::FileSelector { inputs, ..outputs(of) }));
            selectors.chain([v1::FileSelector { attempt_number: 1, ..outputs(&of[0]) }]).map(request).collect()
        };
        let (id, pipeline) = (|| uuid::Uuid::now_v7().to_string(), self.pipeline.as_str());
        let work = v1::ScheduledWork { template: "work".to_owned(), ..v1::ScheduledWork::default() };
        match rpc.rsplit('/').next().unwrap() {
            "GetJob" => {
                self.ended.iter().chain([&self.marked]).map(|job| one!(GetJobRequest { job: selector(job) })).collect()
            }
            "ListTasks" => jobs(&|job| one!(ListTasksRequest { array: job })),
            "GetJobHistory" => jobs(&|job| one!(GetJobHistoryRequest { job: job })),
            "GetServiceLogs" => jobs(&|job| one!(GetServiceLogsRequest { job: job, service: "work" })),
            "WatchJobs" => jobs(&|job| one!(WatchJobsRequest { jobs: [job] })),
            "GetSchedulingDecision" => vec![one!(GetSchedulingDecisionRequest { job: selector(&self.waiting) })],
            "SchedulingDecisionStream" => jobs(&|job| one!(GetSchedulingDecisionRequest { job: job })),
            "SubscribeLogs" => jobs(&|job| one!(SubscribeLogsRequest { job: job })),
            "GetLogs" => jobs(&|job| one!(GetLogsRequest { job: job })),
            "MergeLogs" => {
                let selected =
                    vec![one!(MergeLogsRequest { label: "tag" }), one!(MergeLogsRequest { pipeline: pipeline })];
                [jobs(&|job| one!(MergeLogsRequest { jobs: [job], grep: "m4" })), selected].concat()
            }
            "ListBundles" => files(&|files| one!(ListBundlesRequest { files: files })),
            "ListFiles" => files(&|files| one!(ListFilesRequest { files: files })),
            "ReadBundles" => {
                let range = |digest: &String| v1::BundleRange {
                    digest: digest.clone(),
                    job_id: self.ended[0].clone(),
                    offset: 0,
                    length: 0,
                };
                self.digests.iter().map(|digest| one!(ReadBundlesRequest { ranges: [range(digest)] })).collect()
            }
            "FindParts" | "AddParts" => {
                let digests = self.digests.iter().map(|digest| digest.parse::<hodei_bundle::Digest>().unwrap().0);
                digests.map(|digest| one!(FindPartsRequest { digests: [digest.to_vec()] })).collect()
            }
            "GetPipeline" => vec![one!(GetPipelineRequest { pipeline: pipeline })],
            "GetSchedule" | "GetTemplate" | "GetProviderHealth" | "RunSchedule" | "PauseSchedule"
            | "RemoveSchedule" | "RemoveTemplate" => {
                vec![one!(GetScheduleRequest { name: "work" })]
            }
            "RetryJob" => jobs(&|job| one!(RetryJobRequest { id: id(), job: job })),
            "StartJob" => jobs(&|job| one!(StartJobRequest { id: id(), job: job, again: true })),
            "UpdateJob" => vec![one!(UpdateJobRequest { job: selector(&self.waiting), gpu: Some(1_u32) })],
            "UpdateProgress" => vec![one!(UpdateProgressRequest { job: selector(&self.waiting), progress: "mine" })],
            "AssignJob" => vec![one!(AssignJobRequest { id: id(), job: selector(&self.waiting) })],
            "CancelJob" | "CompleteJob" | "FailJob" | "HoldJob" | "SetPriority" | "AddEntries" => {
                vec![one!(HoldJobRequest { job: selector(&self.waiting) })]
            }
            "RemoveJob" => self.ended.iter().map(|id| one!(RemoveJobRequest { id: id.clone() })).collect(),
            "RemovePipeline" => vec![one!(RemovePipelineRequest { id: pipeline })],
            "CancelPipeline" => vec![one!(CancelPipelineRequest { pipeline: pipeline })],
            "RetryPipeline" => vec![one!(RetryPipelineRequest { id: id(), pipeline: pipeline })],
            "RunPipeline" => vec![one!(RunPipelineRequest { id: id(), template: "work" })],
            "PutSchedule" => vec![one!(PutScheduleRequest { name: "other", cron: "0 0 29 2 *", work: work })],
            "PutTemplate" => {
                vec![one!(PutTemplateRequest { name: "work", file: "name = 'x'\n[jobs.x]\nrun = 'true'" })]
            }
            "Open" => {
                let open = v1::OpenTerminal {
                    job: Some(selector(&self.waiting)),
                    command: vec!["env".to_owned()],
                    ..Default::default()
                };
                vec![one!(TerminalInput { kind: v1::terminal_input::Kind::Open(open) })]
            }
            // These name no object.
            "Enroll"
            | "ListJobs"
            | "GetAvailableWorkers"
            | "GetTimeline"
            | "GetQueueStatus"
            | "GetShares"
            | "ExecutionEventStream"
            | "Status"
            | "Members"
            | "Renew"
            | "ListFindings"
            | "ListTeams"
            | "ListHoldings"
            | "CheckJob"
            | "ListCas"
            | "ListProviders"
            | "ListPools"
            | "GetSchedulerConfig"
            | "QueueJob"
            | "QueueJobs"
            | "ScheduleJob"
            | "SubmitJob"
            | "CreatePipeline"
            | "ListPipelines"
            | "StartRestored"
            | "CreateKey"
            | "ListKeys"
            | "RevokeKey"
            | "PutLimit"
            | "PutResourceLimit"
            | "GetUsage"
            | "ListLimits"
            | "RemoveLimit"
            | "ListSchedules"
            | "TestSchedule"
            | "ListTemplates"
            | "Upload"
            | "StreamMetrics"
            | "GetAggregatedMetrics"
            | "GetTimeSeriesMetrics"
            | "Check"
            | "Watch"
            | "ServerReflectionInfo" => vec![Vec::new()],
            _ => Vec::new(),
        }
    }

    /// The same for a route: its path with each object, and the body.
    fn paths(&self, path: &str) -> Vec<(String, String)> {
        let jobs = self.ended.iter().filter(|job| !job.ends_with(']'));
        let paths: Vec<_> = match path.split('/').nth(1).unwrap() {
            "logs" => vec![
                format!("/logs?job={}", self.ended[0]),
                format!("/logs?pipeline={}", self.pipeline),
                "/logs?label=tag".to_owned(),
            ],
            "pipelines" => vec![path.replace("{id}", &self.pipeline)],
            _ if path.contains("{id}") => jobs.map(|job| path.replace("{id}", job).replace("{name}", "work")).collect(),
            _ => vec![path.replace("{name}", "work").replace("{number}", "1")],
        };
        let query = if path.ends_with("/search") { "?q=m4" } else { "" };
        let body = if path == "/jobs/wait" {
            format!(r#"{{"jobs": [{{"job": "{}"}}]}}"#, self.ended[0])
        } else {
            "{}".to_owned()
        };
        paths.into_iter().map(|path| (path + query, body.clone())).collect()
    }
}

/// Passes encoded messages through.
#[derive(Clone)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).to_vec()))
    }
}

/// All that the requests of one operation have brought, errors too.
#[derive(Debug, Default)]
struct Seen {
    text: String,
    successes: usize,
}

async fn by_grpc(client: &Client, rpc: &'static str, requests: Vec<Vec<u8>>) -> Seen {
    let (mut grpc, mut seen) = (Grpc::new(client.channel()), Seen::default());
    let is_endless = rpc.ends_with("/Watch") || rpc.ends_with("/StreamMetrics");
    for request in requests {
        let calling = async {
            grpc.ready().await.unwrap();
            let mut answers =
                grpc.streaming(Request::new(tokio_stream::once(request)), rpc.parse().unwrap(), Raw).await?;
            while let Some(answer) = answers.get_mut().message().await? {
                seen.text += &String::from_utf8_lossy(&answer);
                if is_endless {
                    break;
                }
            }
            Ok::<_, Status>(())
        };
        match timeout(SETTLE_TIMEOUT, calling).await.expect(rpc) {
            Ok(()) => seen.successes += 1,
            Err(status) => seen.text += &format!("{status:?}"),
        }
    }
    seen
}

async fn by_http(ui: &Ui, method: &str, path: &str, objects: &Objects) -> Seen {
    let (mut seen, is_endless) = (Seen::default(), ["/events/stream", "/metrics/stream"].contains(&path));
    for (path, body) in objects.paths(path) {
        let body = if method == "GET" { "" } else { &body };
        let mut answer = ui.request(method, &path, "Content-Type: application/json\r\n", body).await.unwrap();
        let mut bytes = Vec::new();
        let mut read_line =
            async || timeout(SETTLE_TIMEOUT, answer.read_until(b'\n', &mut bytes)).await.expect(&path).unwrap();
        while read_line().await > 0 && !is_endless {}
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.starts_with("HTTP/1.0 500"), "{method} {path}: {text}");
        seen.successes += usize::from(text.starts_with("HTTP/1.0 2"));
        seen.text += &text;
    }
    seen
}

/// What is wrong with what Bob has seen, compared with what Ana sees. She makes no request that changes anything.
async fn fault(name: &str, operation: &Operation, bob: Seen, ana: impl Future<Output = Seen>) -> Option<String> {
    if bob.text.contains(MARKER) {
        return Some(format!("{name} leaks: {bob:?}"));
    }
    let ana = if operation.is_audited { return None } else { ana.await };
    let is_as_declared = match operation.disclosure {
        Disclosure::Public => !ana.text.contains(MARKER),
        Disclosure::Summary => {
            let has_content =
                ["Job", "Tasks", "Pipeline", "GetSchedule", "Queue"].iter().any(|part| name.contains(part));
            bob.successes > 0 && bob.successes == ana.successes && (!has_content || ana.text.contains(MARKER))
        }
        // A search by label finds nothing for Bob, which is no error.
        Disclosure::Content => ana.successes > bob.successes && bob.successes <= 1,
    };
    (!is_as_declared).then(|| format!("{name} does not show {:?}: {bob:?} {ana:?}", operation.disclosure))
}

#[tokio::test]
#[ignore = "needs root"]
async fn no_operation_shows_the_content_of_another_user() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let (ana, bob) = (cluster.enroll_user("ana").await, cluster.enroll_user("bob").await);
    let objects = Objects::create(&cluster, &ana).await;

    let mut faults = Vec::new();
    let clients = ["ana", "bob"].map(|user| client(&cluster, user));
    for (rpc, operation) in operations::rpcs() {
        let requests = objects.requests(rpc);
        if requests.is_empty() {
            let refused = by_grpc(&clients[1], rpc, vec![Vec::new()]).await;
            assert!(refused.text.contains("role user may not"), "users may call {rpc}: add its requests to this test");
            continue;
        }
        let seen = by_grpc(&clients[1], rpc, requests.clone()).await;
        faults.extend(fault(rpc, operation, seen, by_grpc(&clients[0], rpc, requests)).await);
    }
    let uis = [Ui::of(&cluster, "ui-ana", &ana).await, Ui::of(&cluster, "ui-bob", &bob).await];
    for (route, operation) in operations::routes() {
        let [of_ana, of_bob] = uis.each_ref().map(|ui| by_http(ui, route.method, route.path, &objects));
        faults.extend(fault(&format!("{} {}", route.method, route.path), operation, of_bob.await, of_ana).await);
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));

    for (user, is_told) in [(&ana, true), (&bob, false)] {
        assert_eq!(user.run(&["doctor"]).await.text().contains("schedule work failed"), is_told);
    }
    for (user, matches) in [(&ana, objects.ended[0].as_str()), (&bob, "")] {
        assert_eq!(user.ok(&["-o", "quiet", "job", "list", "--label", "tag=m4rk3r"]).await, matches);
    }
    assert_eq!(cluster.job(&objects.waiting).await["state"], "Pending");
    assert_eq!(bob.ok(&["-o", "quiet", "job", "list", "--user", "bob"]).await, "");
}
