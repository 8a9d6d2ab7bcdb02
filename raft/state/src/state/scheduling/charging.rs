//! Decides which team a job is charged to: for limits, fair share, usage and the team's workers.
//!
//! | the job | is charged to | and shares its content |
//! | --- | --- | --- |
//! | has a team ([`JobOptions::TEAM`]) | that team | with that team |
//! | names a team to charge, and its owner is a member | that team | with nobody |
//! | has an owner with a default team ([`Profile::TEAM`]) | that team | with nobody |
//!
//! The first matching case applies. It is decided at submission, and the last two cases store
//! [`JobOptions::CHARGED_TEAM`].

use crate::model::{
    access::Profile,
    ids::{Caller, JobId, PipelineId},
    pipeline::JobOptions,
};
use crate::state::State;

impl State {
    /// The team that a job is charged to.
    pub fn charged_team_of(&self, job: JobId) -> Option<String> {
        self.job_options(job)?.charged_team()
    }

    /// The team that a user's jobs are charged to unless they name another. The user need not be a member.
    pub fn default_team(&self, user: Caller) -> Option<String> {
        self.profile(user).and_then(Profile::team)
    }

    /// Whether a user may charge jobs to a team: the user is a member, or it is the user's default team.
    pub fn may_charge(&self, user: Caller, team: &str) -> bool {
        self.team(team).is_some_and(|team| team.has_member(user)) || self.default_team(user).as_deref() == Some(team)
    }

    /// The team to charge for a new job or pipeline that belongs to no team. Tries the `named` team and then the
    /// pipeline's charged team, and takes the first that the owner may charge. Falls back to the owner's default team.
    pub fn team_to_charge(&self, owner: Caller, named: Option<String>, pipeline: Option<PipelineId>) -> Option<String> {
        let of_pipeline = pipeline.and_then(|id| self.pipeline(id)?.only_charged_team());
        let mut teams = named.into_iter().chain(of_pipeline);
        teams.find(|team| self.may_charge(owner, team)).or_else(|| self.default_team(owner))
    }

    /// The options for a job that was submitted without any. They only charge the job to its owner's default team.
    /// `None` if the owner has no default team.
    pub(crate) fn default_options(&self, job: JobId, owner: Caller) -> Option<JobOptions> {
        let team = self.default_team(owner)?;
        Some(JobOptions { job, ..JobOptions::default() }.with(JobOptions::CHARGED_TEAM, &team))
    }
}
