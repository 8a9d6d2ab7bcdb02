//! Values of the product as registers: the requests that create, write and read each [`Kind`].

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hodei_client::{Client, failure::Failure};
use hodei_proto::v1::{
    CancelJobRequest, GetJobRequest, GetScheduleRequest, JobSpec, ListLimitsRequest, ListSecretsRequest,
    ListTeamsRequest, ListTemplatesRequest, ListUsersRequest, PauseScheduleRequest, Position, PutLimitRequest,
    PutScheduleRequest, PutSecretRequest, PutTeamRequest, PutTemplateRequest, QueueJobRequest, RemoveLimitRequest,
    RemoveSecretRequest, Role, ScheduledWork, SetPriorityRequest, SetTeamMemberRequest, SubmitJobRequest,
    UpdateJobRequest, put_limit_request::Most,
};
use rand::{RngExt as _, rngs::SmallRng};
use tokio::time::sleep;
use uuid::Uuid;

use crate::{
    context::RunContext,
    history::{CancelAccepted, Change, JobState, Reply, Request, Submit, SubmitReply},
    workload::jobs,
};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The average length of a month.
const SECONDS_PER_MONTH: u64 = 2_629_746;

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Timeout,
    Secret,
    Limit,
    Member,
    Priority,
    Template,
    Paused,
}

#[derive(Debug)]
pub enum Register {
    /// The timeout of a held job, in seconds.
    Timeout { job: String },
    /// The version of a secret. A put increments it, and a removal sets it to 0.
    Secret { name: String },
    /// How many jobs a limit allows at once. A removal sets it to 0. No job names the limit.
    Limit { name: String },
    /// 1 if a user is a member of a team.
    Member { team: String, user: String },
    /// The priority of a held job.
    Priority { job: String },
    /// The version of a template. A put increments it. The template is never removed, because its version numbers would
    /// continue after a removal.
    Template { name: String },
    /// 1 if a schedule is paused. The schedule is never due during a run.
    Paused { schedule: String },
}

/// The value of a register after an operation, and the log position that the answer names.
type Answer = Result<(u64, Option<Position>), Failure>;

impl Register {
    /// Creates a register with the value 0. A secret, a limit and a template have that value while they do not exist.
    pub async fn create(context: &RunContext, kind: Kind, new_client: impl Fn() -> Client) -> Self {
        match kind {
            Kind::Timeout => Self::Timeout { job: submit_held_job(context, new_client).await },
            Kind::Secret => Self::Secret { name: unique_name(context) },
            Kind::Limit => Self::Limit { name: unique_name(context) },
            // Each retry uses a new team name, because a delayed earlier request could otherwise reset the team's
            // members.
            Kind::Member => retry_until_ok(|| create_team(new_client(), unique_name(context))).await,
            Kind::Priority => Self::Priority { job: submit_held_job(context, new_client).await },
            Kind::Template => Self::Template { name: unique_name(context) },
            Kind::Paused => retry_until_ok(|| create_schedule(new_client(), unique_name(context))).await,
        }
    }

    /// Cancels the register's job, if it has one: every job of a run must end.
    pub async fn retire(self, context: &RunContext, new_client: impl Fn() -> Client) {
        let (Self::Timeout { job } | Self::Priority { job }) = self else { return };
        let request = &CancelJobRequest { job: Some(jobs::selector(&job)), reason: String::new() };

        let open = context.history().invoke(context.process().0, None, &job, Request::Cancel);
        let cancel = |client: Client| async move { client.write(request).await };
        let answer = retry_until_ok(|| cancel(new_client())).await;
        let state = jobs::state(answer.state).unwrap_or(JobState::Pending);
        open.ok(Reply::Cancel(CancelAccepted { state }), answer.position);
    }

    /// The key under which the history records the operations on this register.
    pub fn key(&self) -> String {
        match self {
            Self::Timeout { job } => format!("timeout/{job}"),
            Self::Secret { name } => format!("secret/{name}"),
            Self::Limit { name } => format!("limit/{name}"),
            Self::Member { team, .. } => format!("member/{team}"),
            Self::Priority { job } => format!("priority/{job}"),
            Self::Template { name } => format!("template/{name}"),
            Self::Paused { schedule } => format!("paused/{schedule}"),
        }
    }

    /// A random change that this register supports. It sets `unique_value` if the register can hold any number.
    pub fn choose_change(&self, unique_value: u64, rng: &mut SmallRng) -> Change {
        match self {
            Self::Limit { .. } if rng.random_ratio(1, 8) => Change::Set(0),
            Self::Timeout { .. } | Self::Priority { .. } | Self::Limit { .. } => Change::Set(unique_value),
            Self::Secret { .. } if rng.random_ratio(1, 3) => Change::Set(0),
            Self::Secret { .. } | Self::Template { .. } => Change::Increment,
            Self::Member { .. } | Self::Paused { .. } => Change::Set(rng.random_range(0..=1)),
        }
    }

    /// Applies a change that [`Self::choose_change`] has returned.
    pub async fn write(&self, client: &Client, change: Change) -> Answer {
        match (self, change) {
            (Self::Timeout { job }, Change::Set(seconds)) => {
                let job = Some(jobs::selector(job));
                let timeout_ms = Some(seconds * 1_000);
                let request = UpdateJobRequest { job, timeout_ms, ..UpdateJobRequest::default() };
                Ok((seconds, client.write(&request).await?.position))
            }

            (Self::Secret { name }, Change::Increment) => {
                let request =
                    PutSecretRequest { id: Uuid::now_v7().to_string(), name: name.clone(), value: "value".into() };
                let answer = client.write(&request).await?;
                Ok((answer.version, answer.position))
            }
            (Self::Secret { name }, Change::Set(0)) => {
                Ok((0, client.write(&RemoveSecretRequest { name: name.clone() }).await?.position))
            }

            (Self::Limit { name }, Change::Set(0)) => {
                Ok((0, client.write(&RemoveLimitRequest { name: name.clone() }).await?.position))
            }
            (Self::Limit { name }, Change::Set(value)) => {
                let most = Some(Most::Running(u32::try_from(value).expect("values are small")));
                Ok((value, client.write(&PutLimitRequest { name: name.clone(), most, weight: None }).await?.position))
            }

            (Self::Member { team, user }, Change::Set(value @ 0..=1)) => {
                let request = SetTeamMemberRequest { team: team.clone(), user: user.clone(), member: value == 1 };
                Ok((value, client.write(&request).await?.position))
            }

            (Self::Priority { job }, Change::Set(value)) => {
                let priority = i32::try_from(value).expect("values are small");
                let request = SetPriorityRequest { job: Some(jobs::selector(job)), priority };
                Ok((value, client.write(&request).await?.position))
            }

            (Self::Template { name }, Change::Increment) => {
                // Only a file that differs from the newest version becomes a new version.
                let file = pipeline_file(&format!("echo {}", Uuid::now_v7()));
                let answer =
                    client.write(&PutTemplateRequest { name: name.clone(), file, team: String::new() }).await?;
                Ok((answer.version.into(), answer.position))
            }

            (Self::Paused { schedule }, Change::Set(value @ 0..=1)) => {
                let request = PauseScheduleRequest { name: schedule.clone(), paused: value == 1 };
                Ok((value, client.write(&request).await?.position))
            }

            _ => unreachable!("{self:?} does not support {change:?}"),
        }
    }

    /// Reads the value of the register, and the log position of the answer. An object that does not exist has the value
    /// 0.
    pub async fn read(&self, client: &Client) -> Answer {
        match self {
            Self::Timeout { job } => {
                let (spec, position) = read_spec(client, job).await?;
                Ok((spec.timeout_ms / 1_000, position))
            }

            Self::Secret { name } => {
                let answer = client.read(&ListSecretsRequest {}).await?;
                let secret = answer.secrets.iter().find(|secret| secret.name == *name);
                Ok((secret.map_or(0, |secret| secret.version), answer.position))
            }

            Self::Limit { name } => {
                let answer = client.read(&ListLimitsRequest {}).await?;
                let limit = answer.limits.iter().find(|limit| limit.name == *name);
                Ok((limit.and_then(|limit| limit.running).map_or(0, u64::from), answer.position))
            }

            Self::Member { team, user } => {
                let answer = client.read(&ListTeamsRequest {}).await?;
                let mut members =
                    answer.teams.iter().filter(|listed| listed.name == *team).flat_map(|team| &team.members);
                Ok((members.any(|member| member.id == *user).into(), answer.position))
            }

            Self::Priority { job } => {
                let (spec, position) = read_spec(client, job).await?;
                Ok((spec.priority.cast_unsigned().into(), position))
            }

            Self::Template { name } => {
                let answer = client.read(&ListTemplatesRequest {}).await?;
                let template = answer.templates.iter().find(|template| template.name == *name);
                Ok((template.map_or(0, |template| template.version.into()), answer.position))
            }

            Self::Paused { schedule } => {
                let answer = client.read(&GetScheduleRequest { name: schedule.clone() }).await?;
                Ok((answer.schedule.is_some_and(|schedule| schedule.paused).into(), answer.position))
            }
        }
    }
}

async fn read_spec(client: &Client, job: &str) -> Result<(JobSpec, Option<Position>), Failure> {
    let request = GetJobRequest { job: Some(jobs::selector(job)), brief: true, ..GetJobRequest::default() };
    let answer = client.read(&request).await?;
    Ok((answer.job.and_then(|job| job.spec).unwrap_or_default(), answer.position))
}

fn pipeline_file(script: &str) -> String {
    format!("name = 'register'\njobs.only.run = '{script}'\n")
}

fn unique_name(context: &RunContext) -> String {
    format!("register-{}", context.process().0)
}

/// Submits a held job, and returns its id. All tries are recorded as one operation, because each try with an unknown
/// outcome would stay open for `wgl`.
async fn submit_held_job(context: &RunContext, new_client: impl Fn() -> Client) -> String {
    let id = Uuid::now_v7().to_string();
    let job = QueueJobRequest { id: id.clone(), spec: Some(jobs::nothing()), idempotency_key: String::new() };
    let request = &SubmitJobRequest { job: Some(job), hold: true, ..SubmitJobRequest::default() };
    let asked = Submit { payload: "held".to_owned(), is_held: true, ..Submit::default() };

    let open = context.history().invoke(context.process().0, None, &id, Request::Submit(asked));
    let submit = |client: Client| async move { client.write(request).await };
    let answer = retry_until_ok(|| submit(new_client())).await;
    open.ok(Reply::Submit(SubmitReply { job: answer.id, existing: answer.existing }), answer.position);
    id
}

/// Creates an empty team. The user of the register is the cluster's administrator.
async fn create_team(client: Client, team: String) -> Result<Register, Failure> {
    let users = client.read(&ListUsersRequest::default()).await?.users;
    let mut identities = users.into_iter().filter_map(|user| user.identity);
    let admin = identities.find(|identity| identity.role() == Role::Admin).expect("a cluster has an administrator");

    client.write(&PutTeamRequest { name: team.clone(), members: Vec::new() }).await?;
    Ok(Register::Member { team, user: admin.id })
}

/// Creates a schedule that is first due in about half a year.
async fn create_schedule(client: Client, name: String) -> Result<Register, Failure> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let month = (now.as_secs() / SECONDS_PER_MONTH + 6) % 12 + 1;
    let cron = format!("0 0 1 {month} *");
    let work = Some(ScheduledWork { file: pipeline_file("true"), ..ScheduledWork::default() });

    client.write(&PutScheduleRequest { name: name.clone(), cron, work, ..PutScheduleRequest::default() }).await?;
    Ok(Register::Paused { schedule: name })
}

/// Repeats a request until it succeeds. It has no timeout of its own: the run waits only a limited time for each client
/// to end.
async fn retry_until_ok<T, F: Future<Output = Result<T, Failure>>>(request: impl Fn() -> F) -> T {
    loop {
        match request().await {
            Ok(answer) => return answer,
            Err(failure) => tracing::info!("a request is repeated: {failure}"),
        }
        sleep(RETRY_DELAY).await;
    }
}
