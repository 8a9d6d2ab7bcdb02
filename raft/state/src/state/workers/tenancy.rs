//! Whose jobs a worker may run. The scheduler, provisioning, explanations and `apply` all ask [`Tenancy::restriction`].
//!
//! - A team's worker runs only the jobs that are charged to that team, and only while their owner may submit such jobs.
//! - Under private rights, a team's worker runs a job that the team may not read only if the worker isolates jobs.
//! - Under private rights, any other worker runs a user's job only if it isolates jobs, or if it is a container or a
//!   machine that serves no other owner. Administrators' jobs need neither, but stay out of a user's container.
//! - Under private rights, a worker that runs as a node's Unix user can read the node's keys. Unless it isolates jobs,
//!   it serves only administrators, even if it belongs to a team.

use crate::model::{
    access::Rights,
    ids::{Caller, WorkerId},
    job::Job,
    provider::{Pool, Provider, ProvisionedWorker},
    registry::Worker,
};
use crate::state::State;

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
        /// The rights are private and the worker does not isolate jobs, so it runs only jobs that the team may read.
        needs_sharing: bool,
    },
    /// The rights are private and the worker does not isolate jobs, so it runs only the jobs of administrators.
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
    /// The rights are private, and the worker does not isolate the jobs of different users.
    NotIsolating,
    /// The rights are private, and the container or machine has served another owner.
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
        let provider = || self.provider(&self.provisioned_worker(worker.id)?.provider);
        let team = worker.team().filter(|_| worker.isolates() || self.may_serve_team(provider()));

        self.resolve_tenancy(team, || {
            if worker.isolates() {
                return Some(Tenancy::AllUsers);
            }
            let provisioned = self.provisioned_worker(worker.id)?;
            self.provider(&provisioned.provider).filter(|provider| provider.is_dedicated())?;
            Some(if provisioned.assigned == 0 {
                Tenancy::Unused
            } else {
                Tenancy::Used(provisioned.sole_user().flatten())
            })
        })
    }

    /// Whether a worker may run the jobs of ordinary users without being dedicated to a single user.
    pub fn is_open_to_users(&self, worker: &Worker) -> bool {
        let provider = worker.provider.as_ref().and_then(|name| self.provider(name));
        self.tenancy(worker) != Tenancy::Administrators && !provider.is_some_and(Provider::is_dedicated)
    }

    /// Whose jobs a new worker of this pool and provider would be allowed to run.
    pub fn tenancy_of_order(&self, pool: &Pool, provider: Option<&Provider>) -> Tenancy {
        self.resolve_tenancy(pool.team().filter(|_| self.may_serve_team(provider)), || {
            provider?.is_dedicated().then_some(Tenancy::Unused)
        })
    }

    fn may_serve_team(&self, provider: Option<&Provider>) -> bool {
        !self.is_private() || provider.is_none_or(|provider| provider.kind != "process")
    }

    /// Combines a worker's team with the cluster's rights. `if_private` returns the tenancy that the worker's isolation
    /// allows under private rights, or `None` if the worker has no isolation.
    fn resolve_tenancy(&self, team: Option<String>, if_private: impl Fn() -> Option<Tenancy>) -> Tenancy {
        match team {
            Some(name) => {
                Tenancy::Team { name, needs_sharing: self.is_private() && if_private() != Some(Tenancy::AllUsers) }
            }
            None if self.rights() != Rights::Private => Tenancy::AllUsers,
            None => if_private().unwrap_or(Tenancy::Administrators),
        }
    }

    /// Records whose job a provisioned worker is about to get. Only private rights use the record, but it is always
    /// kept, because the rights may become private later.
    pub(crate) fn record_tenant(&mut self, worker: WorkerId, tenant: &Tenant) {
        let Some(provisioned) = self.provisioned_worker(worker) else { return };
        let known = provisioned.sole_user().flatten();
        let sole = tenant.user.filter(|user| provisioned.assigned == 0 || known == Some(*user));
        if sole != known {
            self.put_provisioned_worker(provisioned.clone().with(ProvisionedWorker::SOLE_USER, &sole));
        }
    }

    /// The workers and pools that may run only the jobs of administrators, because the rights are private.
    pub fn excluded_by_private(&self) -> (Vec<WorkerId>, Vec<String>) {
        let workers = self.known_workers().filter(|worker| self.tenancy(worker) == Tenancy::Administrators);
        let is_excluded = |pool: &&Pool| {
            let mut providers = pool.providers.iter().map(|name| self.provider(name));
            providers.all(|provider| self.tenancy_of_order(pool, provider) == Tenancy::Administrators)
        };
        let pools = self.pools().filter(is_excluded);
        (workers.map(|worker| worker.id).collect(), pools.map(|pool| pool.name.clone()).collect())
    }
}
