//! Reads teams and profiles, and decides who may read the content of an object.
//!
//! Under [`Rights::Private`], only administrators and users who share an object ([`State::shares`]) may read its
//! content. Under any rights, only a job's owner may read its captured environment ([`State::may_use_env`]).

use std::collections::BTreeSet;

use crate::model::{
    access::{Profile, Rights},
    files::{Bundle, Digest},
    ids::{Caller, JobId, Millis, UserId, WorkerId},
    outcome::Refusal,
    pipeline::JobOptions,
    provider::ProvisionedWorker,
    team::{Ownership, Team, Viewer, team_id},
    usage::{DailyUsage, Day, OTHER_QUEUES, start_of},
};
use crate::state::{
    State,
    index::{BundleUse, OutputConsumer, OutputOwner},
};

pub(crate) const ADMIN_SCOPE_REQUIRED: &str = "under private rights, an administrator's jobs have an administrator's rights on workers: use an \
                                     API key of scope admin, or one of a plain user";

impl State {
    pub fn team(&self, name: &str) -> Option<&Team> {
        self.team_with_id(team_id(name))
    }

    pub fn team_with_id(&self, id: UserId) -> Option<&Team> {
        self.teams.get(&id)
    }

    /// All teams, in no particular order.
    pub fn teams(&self) -> impl Iterator<Item = &Team> {
        self.teams.iter().map(|(_, team)| team)
    }

    /// # Errors
    /// If there is no team with this name.
    pub fn check_team_exists(&self, name: &str) -> Result<(), Refusal> {
        let expected = || format!("an existing team, but there is none named {name:?}");
        self.team(name).map(drop).ok_or_else(|| Refusal::Invalid { field: "team".to_owned(), expected: expected() })
    }

    /// Whether a user is in a team, or acts as an administrator.
    pub fn is_in_team(&self, user: Viewer, team: &str) -> bool {
        user.is_admin || self.team(team).is_some_and(|team| team.has_member(user.caller))
    }

    /// Checks that a user may submit or change a team's work. The check passes if the team does not exist.
    ///
    /// # Errors
    /// If the user is not a member and does not act as an administrator.
    pub fn check_member(&self, user: Viewer, team: &str) -> Result<(), Refusal> {
        if self.team(team).is_none() || self.is_in_team(user, team) {
            return Ok(());
        }
        Err(Refusal::Forbidden { reason: format!("{} is not a member of team {team}", self.display_name(user.caller)) })
    }

    pub fn team_of(&self, job: JobId) -> Option<String> {
        self.job_options(job)?.team()
    }

    /// The team that a worker was enrolled or ordered for.
    pub fn team_of_worker(&self, worker: WorkerId) -> Option<String> {
        self.provisioned_worker(worker)
            .map_or_else(|| self.identity(Caller::Agent(worker))?.team(), ProvisionedWorker::team)
    }

    /// The Unix account under which a user's jobs run on workers that isolate users from each other.
    pub fn account_of(&self, caller: Caller) -> Option<&str> {
        self.profile(caller)?.account.as_deref()
    }

    pub(in crate::state) fn profile(&self, caller: Caller) -> Option<&Profile> {
        self.profiles.get(&caller.user()?)
    }

    pub(crate) fn change_profile(&mut self, user: UserId, change: impl FnOnce(&mut Profile)) {
        let mut profile = self.profiles.get(&user).cloned().unwrap_or_default();
        change(&mut profile);
        self.profiles.put(user, profile, &mut self.dirty);
    }

    pub fn is_private(&self) -> bool {
        self.rights() == Rights::Private
    }

    /// A counter that grows whenever the user loses read access to something.
    pub fn access_losses(&self, caller: Caller) -> u64 {
        if self.is_private() {
            1 + self.profile(caller).map_or(0, |profile| u64::from(profile.access_losses))
        } else {
            0
        }
    }

    pub fn job_ownership(&self, id: JobId) -> Option<Ownership> {
        let job = self.job(id)?;
        // A task gets its array's creation time, so that a transfer of the owner's work to another user covers either
        // both or neither.
        let created_at = self.task(id).and_then(|(array, _)| self.job(array)).unwrap_or(job).submitted_at;
        Some(Ownership { owner: job.owner, team: self.team_of(id), created_at })
    }

    pub fn template_ownership(&self, name: &str) -> Option<Ownership> {
        let created_at = self.template_versions(name).next_back()?.at;
        Some(Ownership { owner: self.template_owner(name)?, team: self.template(name)?.team(), created_at })
    }

    /// Whether the caller is the object's owner, a member of its team, or has taken over the owner's work.
    pub fn shares(&self, caller: Caller, Ownership { owner, team, created_at }: &Ownership) -> bool {
        let successor = || self.profile(*owner)?.successor.filter(|(_, at)| created_at <= at);
        *owner == caller
            || team.as_deref().and_then(|team| self.team(team)).is_some_and(|team| team.has_member(caller))
            || successor().is_some_and(|(user, _)| caller.user() == Some(user))
    }

    /// Whether the caller may take over an object: the caller is in the object's team, and the owner has left that
    /// team.
    pub(crate) fn may_take_over(&self, caller: Caller, ownership: Option<Ownership>) -> bool {
        let Some(Ownership { owner, team: Some(team), .. }) = ownership else { return false };
        !self.is_in_team(owner.into(), &team) && self.team(&team).is_some_and(|team| team.has_member(caller))
    }

    /// Checks that a user may rerun an object under its owner's account, as a retry does under private rights. The user
    /// must be the owner, or the user and the owner must both be in the object's team. A transfer of the owner's work
    /// to the user is not enough.
    ///
    /// # Errors
    /// If the user may not act as the owner.
    pub fn check_rerun(&self, user: Viewer, Ownership { owner, team, .. }: &Ownership) -> Result<(), Refusal> {
        if user.is_admin {
            return Ok(());
        }
        // The caller is an administrator, but uses an API key of a lower scope.
        if matches!(user.caller, Caller::Admin(_)) {
            return Err(Refusal::Forbidden { reason: ADMIN_SCOPE_REQUIRED.to_owned() });
        }

        match team {
            Some(team) if self.is_in_team(user, team) => self.check_member((*owner).into(), team),
            _ if *owner == user.caller => Ok(()),
            _ => Err(Refusal::Forbidden {
                reason: format!("it would run as {}; submit it yourself instead", self.display_name(*owner)),
            }),
        }
    }

    /// Whether the viewer may read the content of every object.
    pub fn may_read_all(&self, viewer: Viewer) -> bool {
        viewer.is_admin || !self.is_private()
    }

    /// Whether the viewer may read the content of an object. `ownership` is called only if the answer depends on it.
    pub fn may_read(&self, viewer: Viewer, ownership: impl FnOnce() -> Option<Ownership>) -> bool {
        self.may_read_all(viewer) || ownership().is_some_and(|ownership| self.shares(viewer.caller, &ownership))
    }

    pub fn may_read_job(&self, viewer: Viewer, job: JobId) -> bool {
        self.may_read(viewer, || self.job_ownership(job))
    }

    pub(crate) fn has_captured_env(&self, job: JobId) -> bool {
        self.job_options(self.array_or_job(job)).is_some_and(|options| options.extensions.has(JobOptions::CAPTURED))
    }

    /// Whether the caller may read the variables that a job has captured from its submitter's environment, or run other
    /// code with them. Only the job's owner may; even administrators may not.
    pub fn may_use_env(&self, caller: Caller, job: JobId) -> bool {
        !self.has_captured_env(job) || self.job(job).is_some_and(|job| job.owner == caller)
    }

    /// Checks [`State::may_use_env`] for a caller who wants to change a job or run a command in it.
    ///
    /// # Errors
    /// If the job has captured another user's environment.
    pub fn check_env(&self, caller: Caller, job: JobId) -> Result<(), Refusal> {
        let Some(row) = self.job(job).filter(|_| !self.may_use_env(caller, job)) else { return Ok(()) };
        let owner = self.display_name(row.owner);
        let reason = format!("only {owner} may change or enter job {job}, because it has its owner's environment");
        Err(Refusal::Forbidden { reason })
    }

    /// The queue name of a usage row, or [`OTHER_QUEUES`] if the viewer may not see it. The rest of the row is public,
    /// because it follows from public facts about jobs: their owners, teams, workers, resources and times.
    pub fn visible_queue<'a>(&self, viewer: Viewer, row: &'a DailyUsage, day: Day) -> &'a str {
        let account = &row.account;
        let team = || account.team.clone().filter(|_| !row.extensions.has(DailyUsage::ONLY_CHARGED));
        let ownership = || Some(Ownership { owner: account.owner, team: team(), created_at: Millis(start_of(day).0) });
        if self.may_read(viewer, ownership) { &account.queue } else { OTHER_QUEUES }
    }

    /// Checks that a job's owner may still read the jobs that provide its inputs. Otherwise the job would leak their
    /// outputs to its own readers.
    ///
    /// # Errors
    /// If the owner has lost access to such a job, or may have.
    pub fn check_inputs(&self, job: JobId) -> Result<(), Refusal> {
        let Some(owner) = self.job(job).map(|job| Viewer::from(job.owner)) else { return Ok(()) };
        if self.may_read_all(owner) {
            return Ok(());
        }

        // If the producing job was removed, its ownership is unknown. Its outputs are then allowed only if the
        // consuming job's owner has never lost access to anything.
        let has_lost_nothing = self.profile(owner.caller).is_none_or(|profile| profile.access_losses == 0);
        let may_read =
            |id| self.job_ownership(id).map_or(has_lost_nothing, |ownership| self.shares(owner.caller, &ownership));

        let Some(input) = self.inputs(self.array_or_job(job)).find(|input| !may_read(input.job)) else { return Ok(()) };
        let reason = format!("{} may no longer read the outputs of job {}", self.display_name(owner.caller), input.job);
        Err(Refusal::Forbidden { reason })
    }

    /// Whether the viewer may read a template. Every user may read a template that has no team.
    pub fn may_read_template(&self, viewer: Viewer, name: &str) -> bool {
        self.template(name).is_none_or(|template| template.team().is_none())
            || self.may_read(viewer, || self.template_ownership(name))
    }

    /// Whether the viewer has uploaded a bundle. This is the cheap case of [`State::may_use_bundle`].
    pub fn has_uploaded(&self, viewer: Viewer, digest: &Digest) -> bool {
        let uploaders = self.bundle(digest).and_then(Bundle::uploaders).unwrap_or_default();
        viewer.caller.user().is_some_and(|user| uploaders.contains(&user))
    }

    /// Whether the viewer may read a bundle and pass it to jobs. The viewer must have uploaded the bundle, or be
    /// allowed to read an object that refers to it. Knowing the digest is not enough. This may read all jobs with
    /// files.
    pub fn may_use_bundle(&self, viewer: Viewer, digest: &Digest) -> bool {
        if self.may_read_all(viewer) || self.has_uploaded(viewer, digest) {
            return true;
        }

        let index = &self.indexes.files;
        let is_readable_output = index.uses_of(*digest).any(|bundle_use| match bundle_use {
            BundleUse::Output { owner, .. } => self.may_read_outputs(viewer, owner),
            BundleUse::Intermediate(job) => self.may_read_job(viewer, job),
            BundleUse::Upload | BundleUse::Part => false,
        });
        if is_readable_output {
            return true;
        }

        // Otherwise the bundle must be an upload of a schedule or a job that the viewer may read.
        if !index.uploads.contains(digest) {
            return false;
        }
        let mut jobs = self.job_files.iter().rev().filter(|(_, part)| part.files.bundles.contains(digest));
        let mut schedules = self.schedules().filter(|schedule| self.schedule_bundles(&schedule.name).contains(digest));
        schedules.any(|schedule| self.shares(viewer.caller, &schedule.ownership()))
            || jobs.any(|((job, _), _)| self.may_read_job(viewer, *job))
    }

    /// Whether the viewer may read a job's outputs. Outputs can outlive their job, so access is also granted through
    /// the job's pipeline run, through retries that inherit them, and through jobs that use them as inputs.
    fn may_read_outputs(&self, viewer: Viewer, job: JobId) -> bool {
        // Search the jobs and pipeline runs that keep the outputs, until one is found that the viewer may read.
        let mut to_visit = vec![OutputOwner::Job(job)];
        let mut seen = BTreeSet::new();
        while let Some(owner) = to_visit.pop() {
            if !seen.insert(owner) {
                continue;
            }

            let is_readable = match owner {
                OutputOwner::Job(id) => self.may_read_job(viewer, id),
                OutputOwner::Run(run) => self.may_read(viewer, || Some(self.pipeline(run)?.ownership())),
            };
            if is_readable {
                return true;
            }
            if let OutputOwner::Job(id) = owner
                && let Some((run, _)) = self.outputs.get(&id).and_then(|outputs| outputs.run.as_ref())
            {
                to_visit.push(OutputOwner::Run(*run));
            }

            // A readable job that uses the outputs as inputs grants access, if the user who owns that job may still read
            // them. A retry inherits the outputs, so it is searched too.
            for consumer in self.indexes.files.consumers_of(owner) {
                match consumer {
                    OutputConsumer::Input(dependent) => {
                        if self.may_read_job(viewer, dependent) && self.check_inputs(dependent).is_ok() {
                            return true;
                        }
                    }
                    OutputConsumer::Retry(retry) => to_visit.push(retry),
                }
            }
        }
        false
    }
}
