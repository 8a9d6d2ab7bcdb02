//! Brings an attempt from its admission to the order to start its process.
//!
//! An attempt starts when there is free capacity for it, or it is queued at a place ([`crate::attempts::roster`]). In both cases
//! it needs a slot, the intent on disk, and an order to the watchdog. A queued attempt may miss something, such as a
//! program that the job before it creates. Then the agent tries again when the attempt has a place of its own.

use std::{ffi::CString, io, sync::Arc};

use tokio::time::{Instant, timeout_at};

use super::{
    Executor, Running, Supervisor,
    plan::{Job, Plan, Prepared, Readiness, Ready},
    slots::Workspace,
    warm,
};
use crate::{
    attempts::{
        attempt::{Attempt, Phase},
        roster::Decline,
    },
    host::blocking_queue::blocking,
    log::mask::Mask,
    process::{
        account::Account,
        not_started::{NotStarted, Obstacle},
    },
    store::{journal::Written, key::AttemptKey},
};

/// The attempt was not started, and waits again.
pub(super) struct SteppedBack;

impl Executor {
    /// Runs an admitted attempt to its end, once there is free capacity for it. If that takes too long, gives it back.
    pub async fn run(&self, attempt: Arc<Attempt>, job: Job) {
        let until = Instant::now() + self.capacity_wait;
        let job = Arc::new(job);
        loop {
            match timeout_at(until, attempt.turn()).await {
                Ok(Some(place)) => {
                    let lacks = self.shortage.current();
                    if !lacks.is_empty() {
                        return self.decline(&attempt, Decline::lacking(&lacks)).await;
                    }
                    match self.start(&attempt, &job, place).await {
                        Ok(()) => return,
                        Err(SteppedBack) if Instant::now() >= until => {
                            return self.decline(&attempt, Decline::no_room()).await;
                        }
                        Err(SteppedBack) => {
                            self.dir.journal().waits(attempt.key);
                            self.roster.step_back(&attempt);
                        }
                    }
                }
                Ok(None) => {
                    self.dir.journal().forget(attempt.key);
                    return self.leases.forget(attempt.key);
                }
                Err(_) => _ = self.roster.decline_waiting(attempt.key, Decline::no_room()),
            }
        }
    }

    /// Whether the machine has what a job needs of it. Blocking.
    #[must_use]
    pub fn can_start(&self, job: Job) -> bool {
        let key = AttemptKey { job: uuid::Uuid::nil(), attempt: 0, fence: 0 };
        let settings = self.settings.clone();
        Plan { key, job: Arc::new(job), dirs: self.dir.of(key), gpus: None, settings, warm_slot: None }
            .check_machine()
            .is_ok()
    }

    async fn start(&self, attempt: &Arc<Attempt>, job: &Arc<Job>, place: usize) -> Result<(), SteppedBack> {
        let key = attempt.key;
        let gpus = (self.roster.gpu_count() > 0).then(|| attempt.gpus().to_owned());
        let plan = Plan {
            key,
            job: Arc::clone(job),
            dirs: self.dir.of(key),
            gpus,
            settings: self.settings.clone(),
            warm_slot: None,
        };
        let is_in_line = attempt.phase() == Phase::Queued;
        let prepared =
            if is_in_line { self.prepare_queued(plan, place).await } else { self.prepare(attempt, plan, place).await };
        let (plan, Prepared { mut allocation, intent, ready }, unsynced) = match prepared {
            Ok(Some(prepared)) => prepared,
            Ok(None) => return Err(SteppedBack),
            Err(error) => {
                tracing::error!(%error, "cannot write the record of an attempt to disk; the attempt is declined");
                let why = format!("the agent cannot write its record to disk: {error}");
                self.decline(attempt, self.lacks(&why)).await;
                return Ok(());
            }
        };
        let ready = match ready {
            Ok(Readiness::Ready(ready)) => Ok(ready),
            Ok(Readiness::AwaitsInputs(user)) => {
                Box::pin(self.bring_inputs(attempt, &plan, &mut allocation.workspace, user, unsynced)).await
            }
            Err(why) => Err(why),
        };
        // The values of a job that ends without output are checked, too, and such a job gets no reader.
        if let Some(ready) = ready.as_ref().ok().filter(|_| !job.spec.secrets.is_empty())
            && let Ok(mask) = Mask::of(ready.masked.iter().map(CString::as_bytes))
        {
            attempt.set_mask(mask);
        }
        match ready.and_then(|ready| plan.order(&allocation, ready, &self.leases)) {
            Ok((orders, mut reports)) => {
                if attempt.ordered() {
                    // Other attempts can be queued behind this one.
                    self.roster.place_freed();
                    tracing::info!(name = job.spec.name, "starting");
                } else {
                    tracing::debug!(name = job.spec.name, "queued behind another job");
                }
                if !job.spec.secrets.is_empty() {
                    // The slot cannot end yet, because this job uses it.
                    let _ = allocation.slot.close();
                }
                let changed = plan.is_limited() || plan.warm_slot.is_some();
                let dirs = plan.dirs;
                let supervisor = Supervisor::Own(allocation.slot, Box::new(allocation.workspace));
                let job = Running { dirs, intent, supervisor, orders, changed, cleared: false, stays: false };
                self.see_through(attempt, job, &mut reports, None).await
            }
            Err(why) => {
                let takes_no_orders = why.obstacle == Obstacle::NoWatchdog;
                let may_be_unfit = !is_in_line && why.obstacle.may_be_of_machine();
                let is_unfit = blocking(move || {
                    if takes_no_orders {
                        let _ = allocation.slot.close();
                    }
                    plan.give_back(allocation);
                    // Other workers can answer only for what the same check finds.
                    may_be_unfit && plan.check_machine().is_err()
                })
                .await;
                if is_in_line || takes_no_orders {
                    return Err(SteppedBack);
                }
                self.not_started(attempt, why, is_unfit, None).await;
                Ok(())
            }
        }
    }

    /// Fetches the inputs that the directory lacks, and then looks for the program, which may be one of them. The intent
    /// becomes durable meanwhile.
    async fn bring_inputs(
        &self,
        attempt: &Attempt,
        plan: &Plan,
        workspace: &mut Workspace,
        user: Option<Account>,
        unsynced: Option<Written>,
    ) -> Result<Ready, NotStarted> {
        let lasting = workspace.residence.as_ref().map_or(0, |_| warm::lasting_uploads(&plan.job.spec).len());
        let kept = workspace.residence.as_ref().map(|residence| residence.kept.clone()).unwrap_or_default();
        if let Some(residence) = workspace.residence.as_mut().filter(|it| it.unpacked.is_none() && lasting > 0) {
            self.fetch_inputs(attempt, plan, 0..lasting, user.as_ref(), &kept).await?;
            let plan = plan.clone();
            let kept = kept.clone();
            residence.unpacked = blocking(move || warm::snapshot(&plan.dirs.private, &plan.job.spec, &kept)).await;
        }
        self.fetch_inputs(attempt, plan, lasting..usize::MAX, user.as_ref(), &kept).await?;
        let plan = plan.clone();
        let dir = Arc::clone(&self.dir);
        blocking(move || {
            let ready = plan.ready(user.as_ref())?;
            let synced = unsynced.map_or(Ok(()), |written| dir.journal().sync(written));
            synced
                .map(|()| ready)
                .map_err(|error| NotStarted::lacking("the agent cannot write its record to disk", &error))
        })
        .await
    }

    /// Does everything that must happen before the order to start, or before the inputs. Then it returns the intent's record,
    /// which is not durable yet.
    async fn prepare(
        &self,
        attempt: &Arc<Attempt>,
        mut plan: Plan,
        place: usize,
    ) -> io::Result<Option<(Plan, Prepared, Option<Written>)>> {
        let dir = Arc::clone(&self.dir);
        let slots = Arc::clone(&self.slots);
        let attempt = Arc::clone(attempt);
        let warm = Arc::clone(&self.warm);
        let roster = Arc::clone(&self.roster);
        blocking(move || {
            let (prepared, written) = match warm.admit(&attempt, plan.identity(), &roster, &slots)? {
                Some(allocation) => plan.prepare_warm(allocation, dir.journal())?,
                None => plan.prepare(place, dir.journal(), &slots)?,
            };
            if matches!(prepared.ready, Ok(Readiness::AwaitsInputs(_))) {
                dir.journal().sync_soon();
                return Ok(Some((plan, prepared, Some(written))));
            }
            match dir.journal().sync(written) {
                Ok(()) => Ok(Some((plan, prepared, None))),
                Err(error) => {
                    plan.give_back(prepared.allocation);
                    Err(error)
                }
            }
        })
        .await
    }

    /// Like [`Self::prepare`], for a queued attempt. Its record shares a sync with others. `None` if the watchdog
    /// takes no more jobs.
    async fn prepare_queued(
        &self,
        mut plan: Plan,
        place: usize,
    ) -> io::Result<Option<(Plan, Prepared, Option<Written>)>> {
        let dir = Arc::clone(&self.dir);
        let slots = Arc::clone(&self.slots);
        let prepare = move || io::Result::Ok((plan.prepare_queued(place, dir.journal(), &slots)?, plan));
        let (Some((prepared, written)), plan) = self.disk_queue.run(prepare).await? else { return Ok(None) };
        if let Err(error) = self.dir.journal().synced(written).await {
            blocking(move || plan.give_back(prepared.allocation)).await;
            return Err(error);
        }
        Ok(Some((plan, prepared, None)))
    }

    /// The watchdog has not started the attempt and never will. `closed` says that it takes no other jobs, either.
    pub(super) async fn step_back(&self, attempt: &Attempt, job: Running, closed: bool) -> Result<(), SteppedBack> {
        self.leases.unwatch(attempt.key);
        blocking(move || {
            if let (true, Supervisor::Own(slot, _)) = (closed, &job.supervisor) {
                let _ = slot.close();
            }
            job.release();
        })
        .await;
        match self.why_not_start(attempt) {
            Some(why) => {
                self.decline(attempt, why.into()).await;
                Ok(())
            }
            None => Err(SteppedBack),
        }
    }
}
