//! Whose jobs a worker may run. The scheduler, provisioning, explanations and `apply` all ask [`Tenancy::restriction`].
//!
//! - A team's worker runs only the jobs that are charged to that team, and only while their owner may submit such jobs.
//! - A team's worker runs a job that the team may not read only if the worker isolates jobs.
//! - Any other worker runs a user's job only if it isolates that job, or if it is a container or a machine that serves
//!   no other owner. Administrators' jobs need neither, but stay out of a user's container.
//! - A worker of the provider `process` runs as a node's Unix user, so it can read the node's keys. Unless it isolates
//!   jobs, it serves only administrators, even if it belongs to a team. Other agents check for keys themselves.
//!
//! All but the first rule depend on the cluster's [`Separation`].

use std::collections::BTreeSet;

use crate::model::{
    access::{CONFINEMENT_LEVEL, Rights},
    agent,
    ids::{Caller, KeyId, WorkerId},
    job::Job,
    key::{ApiKey, Scope},
    provider::{Pool, Provider, ProvisionedWorker},
    registry::Worker,
};
use crate::state::State;

/// How many of the newest jobs are searched for users who need an account.
const MAX_JOBS_SEARCHED: usize = 10_000;

/// How strictly the jobs of different owners are kept apart.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Separation {
    /// Below [`CONFINEMENT_LEVEL`], unless the rights are private.
    Off,
    /// Private rights below [`CONFINEMENT_LEVEL`]. Agents isolate only with `--isolate`, and check for no keys.
    Private,
    Confined,
}

/// What stops working when the cluster reaches [`CONFINEMENT_LEVEL`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfinementLosses {
    /// Workers and pools that would no longer run the jobs of some plain user.
    pub workers: Vec<WorkerId>,
    pub pools: Vec<String>,
    /// Users without an account who have lately used `--here` or `sbatch`. Isolated, such jobs cannot reach their files.
    pub users: BTreeSet<Caller>,
    /// Administrators' API keys that could no longer submit.
    pub keys: Vec<KeyId>,
}

/// The user and the team on whose behalf a job runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenant {
    /// The job's owner; `None` for an administrator.
    user: Option<Caller>,
    /// The team that the job is charged to.
    team: Option<String>,
    /// Whether `team` may read the job.
    is_shared: bool,
}

impl Tenant {
    /// `charged_team` is ignored if `team` is set.
    pub fn new(owner: Option<Caller>, team: Option<String>, charged_team: Option<String>) -> Self {
        let user = owner.filter(|owner| matches!(owner, Caller::User(_)));
        Self { user, is_shared: team.is_some(), team: team.or(charged_team) }
    }
}

/// Whose jobs a worker runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tenancy {
    AllUsers,
    Team {
        name: String,
        /// The worker does not isolate jobs, so it runs only jobs that the team may read.
        needs_sharing: bool,
    },
    /// The worker does not isolate jobs, so it runs only the jobs of administrators.
    Administrators,
    /// A dedicated container or machine that has had no job yet. It will belong to the owner of its first job.
    Unused,
    /// A dedicated container or machine that has run only this user's jobs. `None` if it has run the jobs of
    /// administrators, or of several owners.
    Used(Option<Caller>),
}

/// Why a worker may not run a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restriction {
    OtherTeam,
    /// The worker does not isolate the jobs of different users.
    NotIsolating,
    /// The container or machine has served another owner.
    OtherOwner,
    /// The worker's pool serves only jobs that name it.
    OnRequest,
    /// The job is exclusive, and the worker is larger than one of its limits allows.
    OverLimit,
}

impl Tenancy {
    pub fn restriction(&self, tenant: &Tenant) -> Option<Restriction> {
        match self {
            Self::AllUsers | Self::Unused => None,
            Self::Team { name, .. } if tenant.team.as_ref() != Some(name) => Some(Restriction::OtherTeam),
            Self::Team { needs_sharing, .. } => {
                (*needs_sharing && !tenant.is_shared).then_some(Restriction::NotIsolating)
            }
            Self::Administrators => tenant.user.map(|_| Restriction::NotIsolating),
            Self::Used(user) => (tenant.user != *user).then_some(Restriction::OtherOwner),
        }
    }

    /// The tenancy of a worker that belongs to `team`, if any, and would otherwise have this one.
    fn unless_team(self, team: Option<String>) -> Self {
        match team {
            Some(name) => Self::Team { name, needs_sharing: self != Self::AllUsers },
            None => self,
        }
    }

    /// Binds an unused worker to the owner of the job that it is about to get.
    pub fn serve(&mut self, tenant: &Tenant) {
        if *self == Self::Unused {
            *self = Self::Used(tenant.user);
        }
    }
}

impl State {
    pub fn tenant(&self, job: &Job) -> Tenant {
        let team = self.team_of(job.id).filter(|team| self.is_in_team(job.owner.into(), team));
        let charged_team = self.charged_team_of(job.id).filter(|team| self.may_charge(job.owner, team));
        Tenant::new(Some(job.owner), team, charged_team)
    }

    pub fn tenancy(&self, worker: &Worker) -> Tenancy {
        self.tenancy_under(self.separation(), worker)
    }

    /// Whose jobs a new worker of this pool and provider would be allowed to run.
    pub fn tenancy_of_order(&self, pool: &Pool, provider: Option<&Provider>) -> Tenancy {
        order_tenancy(self.separation(), pool, provider)
    }

    /// Whether the workers that a job may use depend on its owner, even if it has no team.
    pub fn separates_owners(&self) -> bool {
        self.separation() != Separation::Off
    }

    /// Whether the worker's agent must keep a job of this owner from the rights of others.
    pub fn is_confined(&self, owner: Caller, worker: WorkerId) -> bool {
        matches!(owner, Caller::User(_))
            && self.separation() == Separation::Confined
            && !self.provider_of_worker(worker).is_some_and(Provider::is_dedicated)
    }

    fn separation(&self) -> Separation {
        match self.rights() {
            _ if self.feature_level() >= CONFINEMENT_LEVEL => Separation::Confined,
            Rights::Private => Separation::Private,
            Rights::Shared | Rights::Owners => Separation::Off,
        }
    }

    fn provider_of_worker(&self, worker: WorkerId) -> Option<&Provider> {
        self.provider(&self.provisioned_worker(worker)?.provider)
    }

    fn tenancy_under(&self, separation: Separation, worker: &Worker) -> Tenancy {
        let provider = self.provider_of_worker(worker.id);
        let dedicated = self.provisioned_worker(worker.id).filter(|_| provider.is_some_and(Provider::is_dedicated));
        let is_confining = separation == Separation::Confined && dedicated.is_none();
        if separation == Separation::Off || worker.isolates() || (is_confining && worker.isolates_only_users()) {
            return Tenancy::AllUsers.unless_team(worker.team());
        }

        let tenancy = match dedicated {
            Some(provisioned) if provisioned.assigned == 0 => Tenancy::Unused,
            Some(provisioned) => Tenancy::Used(provisioned.sole_user().flatten()),
            None => Tenancy::Administrators,
        };
        let lacks_key_checks = is_confining && agent::version(&worker.labels) < agent::KEY_CHECKS;
        tenancy.unless_team(worker.team().filter(|_| !lacks_key_checks && !runs_as_node(provider)))
    }

    /// Records whose job a provisioned worker is about to get.
    pub(crate) fn record_tenant(&mut self, worker: WorkerId, tenant: &Tenant) {
        let Some(provisioned) = self.provisioned_worker(worker) else { return };
        let known = provisioned.sole_user().flatten();
        let sole = tenant.user.filter(|user| provisioned.assigned == 0 || known == Some(*user));
        if sole != known {
            self.put_provisioned_worker(provisioned.clone().with(ProvisionedWorker::SOLE_USER, &sole));
        }
    }

    /// Whether any worker or pool could run a job that this user submits for `team`.
    pub fn has_worker_for(&self, user: Caller, team: Option<&str>) -> bool {
        let tenant = Tenant::new(Some(user), team.map(str::to_owned), self.default_team(user));

        let declines = |worker: &Worker| worker.exposes_keys() && self.is_confined(user, worker.id);
        let of_workers = self.known_workers().filter(|worker| !declines(worker)).map(|worker| self.tenancy(worker));
        let of_pools = self.pools().flat_map(|pool| self.pool_tenancies(self.separation(), pool));
        of_workers.chain(of_pools).any(|tenancy| tenancy.restriction(&tenant).is_none())
    }

    /// The tenants that a user's jobs can have: one for each of the user's teams, and one without a team.
    fn tenants_of(&self, user: Caller) -> impl Iterator<Item = Tenant> {
        let teams = self.teams().filter(move |team| team.has_member(user)).map(|team| Some(team.name.clone()));
        teams.chain([None]).map(move |team| Tenant::new(Some(user), team, self.default_team(user)))
    }

    fn pool_tenancies<'a>(&'a self, separation: Separation, pool: &'a Pool) -> impl Iterator<Item = Tenancy> + 'a {
        pool.providers.iter().map(move |name| order_tenancy(separation, pool, self.provider(name)))
    }

    /// What raising the cluster to [`CONFINEMENT_LEVEL`] would take from its users. Nothing if it has that level.
    pub fn confinement_losses(&self) -> ConfinementLosses {
        let today = self.separation();
        if today == Separation::Confined {
            return ConfinementLosses::default();
        }

        let users = self.user_identities().filter(|user| user.revoked_at.is_none()).map(|user| user.caller);
        let plain_users = users.filter(|user| matches!(user, Caller::User(_)));
        let tenants: Vec<_> = plain_users.flat_map(|user| self.tenants_of(user)).collect();
        let loses = |before: &[Tenancy], after: &[Tenancy]| {
            let serves = |all: &[Tenancy], tenant| all.iter().any(|tenancy| tenancy.restriction(tenant).is_none());
            tenants.iter().any(|tenant| serves(before, tenant) && !serves(after, tenant))
        };

        // A dedicated worker is no loss, because its pool creates another for the next user.
        let is_shared = |worker: &&Worker| !self.provider_of_worker(worker.id).is_some_and(Provider::is_dedicated);
        let workers = self.known_workers().filter(is_shared).filter(|worker| {
            let after = (!worker.exposes_keys()).then(|| self.tenancy_under(Separation::Confined, worker));
            loses(&[self.tenancy_under(today, worker)], after.as_slice())
        });
        let pools = self.pools().filter(|pool| {
            let under = |separation| self.pool_tenancies(separation, pool).collect::<Vec<_>>();
            loses(&under(today), &under(Separation::Confined))
        });
        let stops_submitting = |key: &&ApiKey| {
            self.rights() == Rights::Shared
                && matches!((key.owner, key.scope), (Caller::Admin(_), Scope::User))
                && self.check_key_use(key, self.stamp()).is_ok()
        };

        ConfinementLosses {
            workers: workers.map(|worker| worker.id).collect(),
            pools: pools.map(|pool| pool.name.clone()).collect(),
            users: self.users_needing_accounts(),
            keys: self.api_keys().filter(stops_submitting).map(|key| key.id).collect(),
        }
    }

    fn users_needing_accounts(&self) -> BTreeSet<Caller> {
        if !self.known_workers().any(Worker::isolates_only_users) {
            return BTreeSet::new();
        }

        let lacks_account =
            |user: Caller| matches!(user, Caller::User(_)) && !self.is_revoked(user) && self.account_of(user).is_none();
        let jobs = self.jobs_newest_first(None).take(MAX_JOBS_SEARCHED);
        jobs.filter(|job| lacks_account(job.owner) && self.has_captured_env(job.id)).map(|job| job.owner).collect()
    }
}

fn order_tenancy(separation: Separation, pool: &Pool, provider: Option<&Provider>) -> Tenancy {
    if separation == Separation::Off {
        return Tenancy::AllUsers.unless_team(pool.team());
    }

    let tenancy = if provider.is_some_and(Provider::is_dedicated) { Tenancy::Unused } else { Tenancy::Administrators };
    tenancy.unless_team(pool.team().filter(|_| !runs_as_node(provider)))
}

fn runs_as_node(provider: Option<&Provider>) -> bool {
    provider.is_some_and(|provider| provider.kind == "process")
}
