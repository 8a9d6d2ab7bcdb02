//! Values of the product as registers: the requests that create, write and read each [`Kind`].

use std::time::Duration;

use hodei_client::{Client, failure::Failure};
use hodei_proto::v1::{
    CancelJobRequest, GetJobRequest, ListLimitsRequest, ListSecretsRequest, ListTeamsRequest, ListUsersRequest,
    Position, PutLimitRequest, PutSecretRequest, PutTeamRequest, QueueJobRequest, RemoveSecretRequest, Role,
    SetTeamMemberRequest, SubmitJobRequest, UpdateJobRequest, put_limit_request::Most,
};
use rand::{Rng as _, rngs::SmallRng};
use tokio::time::sleep;
use uuid::Uuid;

use crate::{
    history::{CancelAccepted, Change, JobState, Reply, Request, Submit, SubmitReply},
    run::context::RunContext,
    workload::jobs,
};

const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Timeout,
    Secret,
    Limit,
    Member,
}

#[derive(Debug)]
pub enum Register {
    /// The timeout of a held job, in seconds.
    Timeout { job: String },
    /// The version of a secret. A put increments it, and a removal sets it to 0.
    Secret { name: String },
    /// How many jobs a limit allows at once. No job names the limit.
    Limit { name: String },
    /// 1 if a user is a member of a team.
    Member { team: String, user: String },
}

/// The value of a register after an operation, and the log position that the answer names.
type Answer = Result<(u64, Option<Position>), Failure>;

impl Register {
    /// Creates a register with the value 0. A secret and a limit have that value while they do not exist.
    pub async fn create(context: &RunContext, kind: Kind, new_client: impl Fn() -> Client) -> Self {
        match kind {
            Kind::Timeout => Self::Timeout { job: submit_held_job(context, new_client).await },
            Kind::Secret => Self::Secret { name: unique_name(context) },
            Kind::Limit => Self::Limit { name: unique_name(context) },
            // Each try has another name, because a try with an unknown outcome could empty the team later.
            Kind::Member => insist(|| create_team(new_client(), unique_name(context))).await,
        }
    }

    /// Cancels the register's job, if it has one: every job of a run must end.
    pub async fn retire(self, context: &RunContext, new_client: impl Fn() -> Client) {
        let Self::Timeout { job } = self else { return };
        let request = &CancelJobRequest { job: Some(jobs::selector(&job)), reason: String::new() };

        let open = context.history().invoke(context.process().0, None, &job, Request::Cancel);
        let cancel = |client: Client| async move { client.write(request).await };
        let answer = insist(|| cancel(new_client())).await;
        let state = jobs::state(answer.state).unwrap_or(JobState::Pending);
        open.ok(Reply::Cancel(CancelAccepted { state }), answer.position);
    }

    /// The key of its operations in the history.
    pub fn key(&self) -> String {
        match self {
            Self::Timeout { job } => format!("timeout/{job}"),
            Self::Secret { name } => format!("secret/{name}"),
            Self::Limit { name } => format!("limit/{name}"),
            Self::Member { team, .. } => format!("member/{team}"),
        }
    }

    /// A random change that this register supports. It sets `unique_value` if the register can hold any number.
    pub fn choose_change(&self, unique_value: u64, rng: &mut SmallRng) -> Change {
        match self {
            Self::Timeout { .. } | Self::Limit { .. } => Change::Set(unique_value),
            Self::Secret { .. } if rng.random_ratio(1, 3) => Change::Set(0),
            Self::Secret { .. } => Change::Increment,
            Self::Member { .. } => Change::Set(rng.random_range(0..=1)),
        }
    }

    /// `change` must come from [`Self::choose_change`].
    pub async fn write(&self, client: &Client, change: Change) -> Answer {
        match (self, change) {
            (Self::Timeout { job }, Change::Set(seconds)) => {
                let (job, timeout_ms) = (Some(jobs::selector(job)), Some(seconds * 1_000));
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
            (Self::Limit { name }, Change::Set(value)) => {
                let most = Some(Most::Running(u32::try_from(value).expect("values are small")));
                Ok((value, client.write(&PutLimitRequest { name: name.clone(), most, weight: None }).await?.position))
            }
            (Self::Member { team, user }, Change::Set(value @ 0..=1)) => {
                let request = SetTeamMemberRequest { team: team.clone(), user: user.clone(), member: value == 1 };
                Ok((value, client.write(&request).await?.position))
            }
            _ => unreachable!("{self:?} does not support {change:?}"),
        }
    }

    pub async fn read(&self, client: &Client) -> Answer {
        match self {
            Self::Timeout { job } => {
                let request = GetJobRequest { job: Some(jobs::selector(job)), brief: true, ..GetJobRequest::default() };
                let answer = client.read(&request).await?;
                let spec = answer.job.and_then(|job| job.spec).unwrap_or_default();
                Ok((spec.timeout_ms / 1_000, answer.position))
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
        }
    }
}

fn unique_name(context: &RunContext) -> String {
    format!("register-{}", context.process().0)
}

/// Returns the job's id. All tries are one operation, because each with an unknown outcome would stay open for `wgl`.
async fn submit_held_job(context: &RunContext, new_client: impl Fn() -> Client) -> String {
    let id = Uuid::now_v7().to_string();
    let job = QueueJobRequest { id: id.clone(), spec: Some(jobs::nothing()), idempotency_key: String::new() };
    let request = &SubmitJobRequest { job: Some(job), hold: true, ..SubmitJobRequest::default() };
    let asked = Submit { payload: "held".to_owned(), is_held: true, ..Submit::default() };

    let open = context.history().invoke(context.process().0, None, &id, Request::Submit(asked));
    let submit = |client: Client| async move { client.write(request).await };
    let answer = insist(|| submit(new_client())).await;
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

/// Repeats a request until it succeeds. Whoever joins the calling task limits how long that may take.
async fn insist<T, F: Future<Output = Result<T, Failure>>>(request: impl Fn() -> F) -> T {
    loop {
        match request().await {
            Ok(answer) => return answer,
            Err(failure) => tracing::info!("a request is repeated: {failure}"),
        }
        sleep(RETRY_DELAY).await;
    }
}
