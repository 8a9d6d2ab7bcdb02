//! Completes a job with data from the cluster: its number, constraints, teams and dependencies.

use hodei_api_types::{
    convert::submissions::submission,
    jobfile::{JobFile, Notify},
};
use hodei_proto::v1::{
    GetSchedulingDecisionRequest, ListPoolsRequest, QueueJobRequest, StatusRequest, SubmitJobRequest,
};
use hodei_state::{ids::Caller, notification::NotifyOn};

use super::{dependency, options::Settings, placement::Fleet, request::Request, singleton};
use crate::{
    Global,
    client::Client,
    commands::{
        job::{
            status::explain::SchedulingDecision,
            submission::{file::bad_file, here::Environment},
        },
        slurm::numbers::unused_id,
        team::{flag::TeamFlag, own::Memberships},
        worker::read_workers,
    },
    exit::{CommandResult, Failure},
    output,
};

#[derive(Debug)]
pub struct Submission {
    pub request: Request,
    pub fleet: Fleet,
    pub warnings: Vec<String>,
    pub number: u32,
    pub id: String,
}

impl Submission {
    /// Completes everything but the job's command. Collects warnings instead of printing them.
    pub async fn prepare(
        global: &Global,
        client: &Client,
        settings: &Settings,
        mut request: Request,
        mut warnings: Vec<String>,
    ) -> Result<Self, Failure> {
        let (status, (workers, _), pools, (id, number)) = tokio::try_join!(
            client.read_from_healthy_node(&StatusRequest {}, |status| status.quorum),
            read_workers(client, false, false),
            client.read(&ListPoolsRequest {}),
            unused_id(client),
        )?;

        let is_for_plain_user = matches!(global.caller()?, Caller::User(_));
        let fleet = Fleet { workers, pools: pools.pools, feature_level: status.feature_level, is_for_plain_user };
        fleet.place(&mut request, settings, &mut warnings)?;
        if status.can_notify {
            request.file.notify = Some(Notify(notify_on(settings)));
        }

        request.capture(Environment::current());

        warnings.extend(set_teams(global, settings.text("account"), &mut request.file).await?);
        dependency::resolve(global, client, settings, fleet.feature_level, &mut request.file).await?;
        Ok(Self { request, fleet, warnings, number, id })
    }

    pub fn message(&self, settings: &Settings) -> Result<SubmitJobRequest, Failure> {
        let message = validated_request(self.id.clone(), self.request.file.clone(), settings.has("hold"))?;
        let after_same_name =
            singleton::is_requested(settings) && singleton::is_resolved_by_cluster(self.fleet.feature_level);
        Ok(SubmitJobRequest { after_same_name, ..message })
    }
}

pub fn validated_request(id: String, file: JobFile, hold: bool) -> Result<SubmitJobRequest, Failure> {
    file.check().map_err(|bad| bad_file(&bad, bad.to_string()))?;
    let job = QueueJobRequest { id, spec: Some(file.into_spec()), idempotency_key: String::new() };
    let message = SubmitJobRequest { job: Some(job), hold, ..SubmitJobRequest::default() };
    submission(message.clone(), None).map_err(|bad| Failure::bad_input(bad.to_string()).with_field(bad.field))?;
    Ok(message)
}

/// Translates `--mail-type`. Types other than END, ALL and FAIL are ignored.
pub(super) fn notify_on(settings: &Settings) -> Option<NotifyOn> {
    let types = settings.text("mail-type")?;
    let has = |wanted: &str| types.split(',').any(|given| given.eq_ignore_ascii_case(wanted));
    if has("END") || has("ALL") { Some(NotifyOn::Always) } else { has("FAIL").then_some(NotifyOn::Failure) }
}

/// Implements `--test-only`: prints where the job would run.
pub async fn explain(global: &Global, client: &Client, message: SubmitJobRequest) -> CommandResult {
    let query = GetSchedulingDecisionRequest { job: None, spec: message.job.and_then(|job| job.spec) };
    output::print(global.output, &SchedulingDecision(client.read(&query).await?)).map(|()| 0)
}

/// Sets the job's team and the team to charge. Returns a warning if `account` is ignored, unless the user has no teams.
async fn set_teams(global: &Global, account: Option<&str>, file: &mut JobFile) -> Result<Option<String>, Failure> {
    let mut flag = TeamFlag::default();
    flag.inherit(global).await?;
    file.team = flag.resolve(None);
    file.charged_team = flag.charged_team();

    let Some(account) = account else { return Ok(None) };
    if let Some(team) = &file.team {
        return Ok((team != account).then(|| format!("ignored: --account, because the job belongs to team {team}")));
    }
    match Memberships::read(global).await?.filter(|own| !own.is_empty()) {
        Some(own) if own.is_member(account) => {
            file.charged_team = Some(account.to_owned());
            Ok(None)
        }
        Some(_) => Ok(Some(format!("ignored: --account, because {account:?} is not one of your teams"))),
        None => Ok(None),
    }
}
