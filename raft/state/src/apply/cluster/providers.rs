//! Commands for providers, pools and provisioned workers.

use crate::{
    apply::{Context, Result, attempts::scheduling::out_of_date},
    command::{OrderWorker, PutPool, PutProvider},
    format::{
        extensions::Extensions,
        invalid::{check, is_plain_text, truncate},
    },
    model::{
        events::{EndReason, Event},
        ids::{Caller, JobId, Millis, Role, TokenId, WorkerId},
        job::{Attempt, Deadline, EndedBy, Eviction, JobState, Reason, finish},
        outcome::{Outcome, Refusal},
        price::{PRICES_LEVEL, Price},
        provider::{
            COST_CONTROL_LEVEL, Failure, POOL_SHAPES_LEVEL, Phase, Pool, Provider, ProviderError, ProviderState,
            ProvisionedWorker, Pull, backoff_ms,
        },
        registry::{Token, Worker, WorkerState},
        service::{Containers, check_services},
    },
    state::{State, workers::providers::counted_pool_size},
};

/// How long a provisioned worker's enrollment token stays valid, on top of the time that the worker may wait in its
/// provider's queue. It must be long enough to pull the image.
const TOKEN_TTL_MS: u64 = 3_600_000;
const MAX_PROVIDERS: usize = 100;
const MAX_POOLS: usize = 100;
const MAX_WORKERS: u32 = 10_000;
const MAX_MESSAGE: usize = 512;
const EXPECTED_NAME: &str = "1 to 63 lower-case letters, digits and hyphens";

/// What releasing a worker does if the worker has live attempts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::apply) enum IfBusy {
    Refuse,
    /// The worker finishes its attempts, but gets no new jobs.
    Drain,
}

impl State {
    /// Adds a provider, or replaces its settings. Its state and its workers stay.
    pub(in crate::apply) fn put_provider(&mut self, context: Context, put: &PutProvider) -> Result {
        check(is_name(&put.name), "name", EXPECTED_NAME)?;
        let kinds = ["docker", "kubernetes", "process", "firecracker", "custom"];
        check(kinds.contains(&put.kind.as_str()), "kind", "docker, kubernetes, process, firecracker or custom")?;
        let plain = |(key, value): (&String, &String)| is_plain_text(key, 64) && value.len() <= 16_000;
        let size: usize = put.settings.iter().map(|(key, value)| key.len() + value.len()).sum();
        check(
            put.settings.iter().all(plain) && size <= 20_000,
            "settings",
            "names of 1 to 64 bytes, and at most 20,000 bytes in all",
        )?;
        if let Some(node) = put.node.filter(|node| !self.is_member(*node)) {
            return Err(Refusal::UnknownNode { node });
        }

        let known = self.provider(&put.name);
        check(known.is_some() || self.providers.len() < MAX_PROVIDERS, "name", "at most 100 providers")?;
        let same_kind = known.is_none_or(|known| known.kind == put.kind);
        check(same_kind, "kind", "the kind that the provider has; remove it first")?;

        let provider = Provider {
            name: put.name.clone(),
            kind: put.kind.clone(),
            settings: put.settings.clone(),
            node: put.node,
            state: known.map_or(ProviderState::Active, |known| known.state),
            error: None,
            added_at: known.map_or(self.stamp(), |known| known.added_at),
            extensions: Extensions::default(),
        };

        // A custom provider keeps its reported capabilities while its executable stays the same.
        let has_same_command =
            |known: &&Provider| known.is_custom() && known.settings.get("command") == put.settings.get("command");
        let provider = match known.filter(has_same_command) {
            Some(same_executable) => {
                provider.with_capabilities(same_executable.has_images(), same_executable.can_list())
            }
            None => provider,
        };

        if known == Some(&provider) {
            return Ok(Outcome::Unchanged);
        }
        self.write_provider(provider);
        self.emit(&Event::ProviderPut { name: put.name.clone(), by: context.caller });
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn set_provider_state(
        &mut self,
        context: Context,
        name: &str,
        state: ProviderState,
    ) -> Result {
        let provider = self.known_provider(name)?;
        if provider.state == state {
            return Ok(Outcome::Unchanged);
        }

        let provider = Provider { state, error: None, ..provider.clone() };
        self.write_provider(provider);
        self.emit(&Event::ProviderStateSet { name: name.to_string(), state, by: context.caller });
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn describe_provider(&mut self, name: &str, has_images: bool, can_list: bool) -> Result {
        let known = self.known_provider(name)?;
        check(known.is_custom(), "provider", "a custom provider")?;
        let provider = known.clone().with_capabilities(has_images, can_list);
        if provider == *known {
            return Ok(Outcome::Unchanged);
        }
        self.write_provider(provider);
        Ok(Outcome::Done)
    }

    /// Records that a provider has failed, or works again if `failed` is `None`. Each failure lengthens its backoff. If
    /// the failed worker was ordered (`ordered_at`) before the last recorded failure, it belongs to that outage and is
    /// ignored.
    pub(in crate::apply) fn provider_health(
        &mut self,
        name: &str,
        failed: Option<&(Failure, String)>,
        ordered_at: Option<Millis>,
    ) -> Result {
        let provider = self.known_provider(name)?;
        let is_same_outage = provider.error.as_ref().zip(ordered_at).is_some_and(|(error, at)| at <= error.at);
        let stays_healthy = failed.is_none() && provider.error.is_none();
        if is_same_outage || stays_healthy {
            return Ok(Outcome::Unchanged);
        }

        let now = self.stamp();
        let error = failed.map(|(failure, message)| {
            let times = provider.error.as_ref().map_or(0, |error| error.consecutive_failures).saturating_add(1);
            let message = truncate(message, MAX_MESSAGE);
            ProviderError {
                failure: *failure,
                message,
                consecutive_failures: times,
                at: now,
                next_try: now.plus(backoff_ms(times)),
            }
        });

        // Only the first failure and the recovery emit an event.
        let health_changed = provider.error.is_some() != error.is_some();
        let provider = Provider { error, ..provider.clone() };
        self.write_provider(provider);
        if health_changed {
            self.emit(&Event::ProviderHealth { name: name.to_string(), failure: failed.map(|(failure, _)| *failure) });
        }
        Ok(Outcome::Done)
    }

    /// Removes a provider that no pool names and that has no workers.
    pub(in crate::apply) fn remove_provider(&mut self, context: Context, name: &str) -> Result {
        self.known_provider(name)?;
        let pool = self.pools().find(|pool| pool.providers.iter().any(|provider| provider == name));
        if let Some(pool) = pool {
            return Err(Refusal::InUse { object: format!("provider {name}"), by: format!("pool {}", pool.name) });
        }
        if let Some(worker) =
            self.provisioned_workers().find(|provisioned| provisioned.provider == name && provisioned.gone_at.is_none())
        {
            return Err(Refusal::InUse { object: format!("provider {name}"), by: format!("worker {}", worker.id) });
        }

        self.delete_provider(name);
        self.emit(&Event::ProviderRemoved { name: name.to_string(), by: context.caller });
        Ok(Outcome::Done)
    }

    /// Adds a pool, or changes it. The leader later drains the workers that no longer fit the pool.
    pub(in crate::apply) fn put_pool(&mut self, context: Context, put: &PutPool) -> Result {
        self.check_put_pool(put)?;

        let known = self.pool(&put.name);
        let pool = Pool {
            name: put.name.clone(),
            providers: put.providers.clone(),
            image: put.image.clone(),
            allowed_images: put.allowed_images.clone(),
            size: put.size,
            labels: put.labels.clone(),
            max: put.max,
            warm: put.warm,
            idle_ms: put.idle_ms,
            jobs_per_worker: put.jobs_per_worker,
            pull: put.pull,
            next_number: known.map_or(1, |known| known.next_number),
            extensions: put.extensions.for_row()?,
        };
        let pool = pool.with(Pool::STARTUP_TIMES, &known.and_then(Pool::startup_times));

        // Putting a pool, even unchanged, clears what is known about its earlier machines, so that it tries afresh.
        let is_same = known == Some(&pool);
        let forgot_deliveries = self.clear_deliveries(&put.name);
        if is_same && !forgot_deliveries {
            return Ok(Outcome::Unchanged);
        }

        self.extend_tokens(&pool);
        self.mark_outdated(&pool);
        self.write_pool(pool);
        self.emit(&Event::PoolPut { name: put.name.clone(), by: context.caller });
        Ok(Outcome::Done)
    }

    fn check_put_pool(&self, put: &PutPool) -> Result<()> {
        check(is_name(&put.name), "name", EXPECTED_NAME)?;
        let known = self.pool(&put.name);
        check(known.is_some() || self.pools.len() < MAX_POOLS, "name", "at most 100 pools")?;
        check((1..=16).contains(&put.providers.len()), "providers", "1 to 16 providers")?;
        for provider in &put.providers {
            self.known_provider(provider)?;
        }

        check(put.image.as_ref().is_none_or(|image| is_plain_text(image, 512)), "image", "1 to 512 bytes")?;
        let allowed = put.allowed_images.iter().all(|image| is_plain_text(image, 128));
        check(allowed && put.allowed_images.len() <= 10, "allow_image", "at most 10 patterns of 1 to 128 bytes")?;
        let labels = put.labels.iter().all(|(key, value)| is_plain_text(key, 64) && value.len() <= 64);
        check(labels && put.labels.len() <= 10, "label", "at most 10 labels of at most 64 bytes")?;

        check((1..=MAX_WORKERS).contains(&put.max), "max", "1 to 10,000")?;
        check(put.warm <= put.max, "warm", "no more than the pool's max")?;
        let needs_image = put.providers.iter().filter_map(|name| self.provider(name)).any(Provider::needs_image);
        check(
            put.warm == 0 || put.image.is_some() || !needs_image,
            "warm",
            "0, because warm workers need an image and the pool has none",
        )?;
        check((1..=Pool::MAX_SLOTS).contains(&put.size.slots), "slots", "1 to 1,000")?;
        check(
            put.pull == Pull::Missing || !put.extensions.has(Pool::AUTO_PULL),
            "pull",
            "missing, because of auto_pull",
        )?;
        self.check_shape(put)?;
        let price = put.extensions.get(Pool::PRICE)?;
        check(price.is_none_or(|price| price <= Price::MAX), "price", "0, or 0.000001 to 1,000,000,000")?;
        check(!put.extensions.has(Pool::STARTUP_TIMES), "startup_ms", "no value, because the cluster measures it")?;
        if let Some(team) = put.extensions.get(Pool::TEAM)? {
            self.check_team_exists(&team)?;
        }
        Ok(())
    }

    fn check_shape(&self, put: &PutPool) -> Result<()> {
        let in_bounds = |ms| (1_000..=Pool::MAX_START_WITHIN_MS).contains(&ms);
        check(put.extensions.get(Pool::START_WITHIN)?.is_none_or(in_bounds), "start_within", "1 second to 30 days")?;
        let (youngest, oldest) = Pool::MAX_AGE_RANGE_MS;
        let max_age = put.extensions.get(Pool::MAX_AGE)?;
        check(max_age.is_none_or(|ms| (youngest..=oldest).contains(&ms)), "max_age", "10 seconds to 366 days")?;

        if let Some(name) = put.extensions.get(Pool::ARCHITECTURE)? {
            // The name becomes part of a file name and of a URL.
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            check(is_plain && (1..=32).contains(&name.len()), "architecture", "a name such as x86_64 or arm64")?;
            let is_custom = put.providers.iter().filter_map(|name| self.provider(name)).all(Provider::is_custom);
            check(is_custom, "architecture", "none, because only custom providers choose an architecture")?;
        }

        if put.extensions.get(Pool::FIXED_SIZE)? == Some(true) {
            check(put.size.cpu_millis > 0 && put.size.memory_mb > 0, "fixed_size", "the cpu and memory of a machine")?;
        }
        Ok(())
    }

    /// Marks the workers that a change of the pool makes outdated. Below [`COST_CONTROL_LEVEL`], the node that changes
    /// the pool drains them instead.
    fn mark_outdated(&mut self, pool: &Pool) {
        let Some(old) = self.pool(&pool.name).filter(|_| self.feature_level() >= COST_CONTROL_LEVEL) else { return };
        for provisioned in self.outdated_workers(old, pool).cloned().collect::<Vec<_>>() {
            self.put_provisioned_worker(provisioned.with(ProvisionedWorker::OUTDATED, &()));
        }
    }

    /// Extends the tokens of workers that have not enrolled yet, if the changed pool waits longer for them.
    fn extend_tokens(&mut self, pool: &Pool) {
        let unenrolled =
            self.provisioned_workers().filter(|provisioned| provisioned.pool == pool.name && provisioned.is_starting());
        let extended = unenrolled.filter_map(|provisioned| {
            let expires_at = self.token_expiry(pool, self.provider(&provisioned.provider)?, provisioned.ordered_at);
            let token = self.token(TokenId(provisioned.id.0)).filter(|token| token.expires_at < expires_at)?;
            Some(Token { expires_at, ..token.clone() })
        });
        for token in extended.collect::<Vec<_>>() {
            self.put_token(token);
        }
    }

    fn token_expiry(&self, pool: &Pool, provider: &Provider, ordered_at: Millis) -> Millis {
        let may_queue = provider.is_custom() && self.feature_level() >= POOL_SHAPES_LEVEL;
        let queued_ms =
            pool.start_within_ms().unwrap_or(if may_queue { ProvisionedWorker::QUEUE_TIMEOUT_MS } else { 0 });
        ordered_at.plus(queued_ms + TOKEN_TTL_MS)
    }

    /// Removes a pool. Its workers drain.
    pub(in crate::apply) fn remove_pool(&mut self, context: Context, name: &str) -> Result {
        self.known_pool(name)?;
        self.delete_pool(name);
        self.clear_deliveries(name);
        self.emit(&Event::PoolRemoved { name: name.to_string(), by: context.caller });
        Ok(Outcome::Done)
    }

    /// Records the order for a worker. Only then may its provider create anything. Orders are numbered, so that no
    /// second worker is created if the leader misses the outcome and proposes the order again.
    pub(in crate::apply) fn order_worker(&mut self, context: Context, order: &OrderWorker) -> Result {
        let pool = self.known_pool(&order.pool)?;
        if pool.next_number != order.number {
            return Err(out_of_date("another worker of the pool is due"));
        }
        let provider = self.known_provider(&order.provider)?;
        if provider.state != ProviderState::Active || !pool.providers.contains(&order.provider) {
            return Err(out_of_date("the provider does not create workers for the pool"));
        }
        let services = order.extensions.get(OrderWorker::SERVICES)?.unwrap_or_default();
        check_services(&services)?;
        let anonymous = order.extensions.get(OrderWorker::ANONYMOUS_PULLS)?;
        if !provider
            .serves(pool, Containers { image: order.image.as_deref(), services: &services, ..Containers::default() })
        {
            return Err(out_of_date("the pool has no workers of this image"));
        }
        if counted_pool_size(self, pool, &order.provider) >= pool.max as usize {
            return Err(out_of_date("the pool has reached its maximum size"));
        }

        // The worker enrolls with a single-use token that has the same id as the worker.
        let token = TokenId(order.worker.0);
        let taken = self.identity(Caller::Agent(order.worker)).is_some() || self.token(token).is_some();
        check(order.worker.0 != 0 && !taken, "worker", "an id that is not already in use")?;
        check(
            !self.indexes.token_secrets.contains_key(&order.secret),
            "secret",
            "a secret that is not already in use",
        )?;

        let now = self.stamp();
        let expires_at = self.token_expiry(pool, provider, now);
        let name = pool.name.clone();
        let jobs = pool.max_jobs_with(&services);
        let team = pool.team();
        let pool = Pool { next_number: pool.next_number.saturating_add(1), ..pool.clone() };
        self.write_pool(pool);
        self.put_token(Token {
            id: token,
            role: Role::Agent,
            secret_hash: order.secret,
            created_by: context.caller,
            created_at: now,
            expires_at,
            uses: 1,
            used: 0,
            revoked_at: None,
            used_up_at: None,
            extensions: Extensions::default(),
        });

        let provisioned = ProvisionedWorker {
            id: order.worker,
            pool: name.clone(),
            provider: order.provider.clone(),
            image: order.image.clone(),
            size: order.size,
            max_jobs: jobs,
            assigned: 0,
            phase: Phase::Ordered,
            engine_id: None,
            ordered_at: now,
            active_at: now,
            gone_at: None,
            extensions: Extensions::default(),
        };
        self.put_provisioned_worker(
            provisioned.with(ProvisionedWorker::TEAM, &team).with(ProvisionedWorker::ANONYMOUS_PULLS, &anonymous),
        );
        self.put_worker_services(order.worker, services);
        self.emit(&Event::WorkerOrdered { worker: order.worker, pool: name });
        Ok(Outcome::Done)
    }

    /// Records a provider's report about a worker: its phase, and perhaps its image.
    pub(in crate::apply) fn record_worker_progress(
        &mut self,
        id: WorkerId,
        phase: &Phase,
        engine_id: Option<&String>,
        extensions: &Extensions<ProvisionedWorker>,
    ) -> Result {
        let image = extensions.get(ProvisionedWorker::RESOLVED_IMAGE)?;
        let outcome = self.record_worker_phase(id, phase, engine_id, extensions)?;
        let has_new_image = image.is_some_and(|image| self.record_worker_image(id, &image));
        Ok(if has_new_image { Outcome::Done } else { outcome })
    }

    /// Records how far the provisioning of a worker has come, and the provider's status message. The phase never moves
    /// back. Only a new phase counts as progress and restarts the worker's timeout; a new message does not.
    fn record_worker_phase(
        &mut self,
        id: WorkerId,
        phase: &Phase,
        engine_id: Option<&String>,
        extensions: &Extensions<ProvisionedWorker>,
    ) -> Result {
        let provisioned = self.known_provisioned_worker(id)?;
        let message = extensions.get(ProvisionedWorker::MESSAGE)?;
        let status = message.as_deref().filter(|text| !text.is_empty()).map(|text| truncate(text, MAX_MESSAGE));
        let gone_by = extensions.get(ProvisionedWorker::ENDS_IN)?.map(|ms| self.stamp().plus(ms));
        let row_extensions =
            provisioned.with_message(status.as_ref()).with(ProvisionedWorker::GONE_BY, gone_by.as_ref()).extensions;
        let engine_id = engine_id.cloned().or_else(|| provisioned.engine_id.clone());

        let advances = match phase {
            Phase::Enrolled | Phase::Released => return Err(out_of_date("providers do not report this phase")),
            Phase::Failed { .. } => !provisioned.is_retired(),
            _ => provisioned.is_starting() && provisioned.phase.order() < phase.order(),
        };

        if !advances {
            // Keep the phase, but store a new message or lifetime: the agent may enroll before the provider has
            // answered.
            let has_message = message.is_some() && provisioned.is_starting();
            let has_lifetime = gone_by.is_some() && provisioned.gone_at.is_none();
            let has_new_details = (has_message || has_lifetime) && provisioned.extensions != row_extensions;
            if !has_new_details {
                return Ok(Outcome::Unchanged);
            }
            let row = ProvisionedWorker { engine_id, extensions: row_extensions, ..provisioned.clone() };
            self.put_provisioned_worker(row);
            return Ok(Outcome::Done);
        }

        // Enter the new phase. A worker that has failed must not enroll later, so it loses its token.
        let provisioned = provisioned.clone();
        let mut new_phase = phase.clone();
        if let Phase::Failed { failure, message } = &mut new_phase {
            *message = truncate(message.as_str(), MAX_MESSAGE);
            self.record_unfit(&provisioned, *failure, message.as_str());
        }
        let row = ProvisionedWorker {
            phase: new_phase,
            engine_id,
            active_at: self.stamp(),
            extensions: row_extensions,
            ..provisioned
        };
        self.put_provisioned_worker(row);
        if let Phase::Failed { failure, .. } = *phase {
            self.revoke_worker_token(id);
            self.emit(&Event::WorkerProvisioningFailed { worker: id, failure });
        }
        Ok(Outcome::Done)
    }

    /// Releases a worker: it gets no more jobs, and its provider deletes it.
    pub(in crate::apply) fn release_worker(&mut self, id: WorkerId, if_busy: IfBusy) -> Result {
        let provisioned = self.known_provisioned_worker(id)?;
        if provisioned.is_retired() {
            return Ok(Outcome::Unchanged);
        }

        let live = self.live_attempts(id).count();
        if live > 0 && if_busy == IfBusy::Drain {
            // Lowering the worker's job limit to the number that it already got keeps new jobs away.
            self.put_provisioned_worker(ProvisionedWorker { max_jobs: provisioned.assigned, ..provisioned.clone() });
            return Ok(Outcome::Done);
        }
        if live > 0 {
            return Err(Refusal::WorkerBusy { worker: id, live: u32::try_from(live).unwrap_or(u32::MAX) });
        }

        let provisioned = ProvisionedWorker { phase: Phase::Released, active_at: self.stamp(), ..provisioned.clone() };
        self.put_provisioned_worker(provisioned);
        self.revoke_worker_token(id);
        self.emit(&Event::WorkerReleased { worker: id });
        Ok(Outcome::Done)
    }

    /// Ends the attempts of a worker and releases it, after its engine has confirmed that the agent has exited.
    pub(in crate::apply) fn worker_exited(&mut self, id: WorkerId, message: &str, is_reclaimed: bool) -> Result {
        self.known_provisioned_worker(id)?;
        let live: Vec<Attempt> = self.live_attempts(id).cloned().collect();
        let ended = !live.is_empty();
        for attempt in live {
            let reason = Reason::WorkerLost { message: truncate(message, MAX_MESSAGE) };
            let eviction = attempt.eviction.or(is_reclaimed.then_some(Eviction::Drained));
            self.end_attempt(Attempt { eviction, ..attempt }, EndedBy::Dead, reason, None);
        }

        if let Some(worker) = self.worker(id).filter(|worker| worker.removed_at.is_none()) {
            let worker = Worker { state: WorkerState::Terminated, gateway: None, ..worker.clone() };
            self.put_worker(worker);
        }

        let released = self.release_worker(id, IfBusy::Refuse)?;
        Ok(if ended { Outcome::Done } else { released })
    }

    /// Records that the provider has deleted all of a worker's resources. Refused while an attempt is live: only lease
    /// expiry or a confirmed exit may end it.
    pub(in crate::apply) fn worker_gone(&mut self, id: WorkerId) -> Result {
        let provisioned = self.known_provisioned_worker(id)?;
        if provisioned.gone_at.is_some() {
            return Ok(Outcome::Unchanged);
        }
        let live = self.live_attempts(id).count();
        if live > 0 {
            return Err(Refusal::WorkerBusy { worker: id, live: u32::try_from(live).unwrap_or(u32::MAX) });
        }

        let now = self.stamp();
        let provisioned = ProvisionedWorker { gone_at: Some(now), ..provisioned.clone() };
        self.put_provisioned_worker(provisioned);
        self.revoke_worker_token(id);

        if self.identity(Caller::Agent(id)).is_some_and(|identity| identity.revoked_at.is_none()) {
            self.revoke(Caller::Agent(id), now);
        }
        if let Some(worker) = self.worker(id).filter(|worker| worker.removed_at.is_none()) {
            let worker =
                Worker { state: WorkerState::Terminated, gateway: None, removed_at: Some(now), ..worker.clone() };
            self.put_worker(worker);
        }
        Ok(Outcome::Done)
    }

    /// Fails jobs for which no worker can be provisioned or, if `too_late`, that have missed their start deadline. Jobs
    /// that no longer wait are skipped.
    pub(in crate::apply) fn fail_jobs(&mut self, jobs: &[JobId], message: &str, too_late: bool) -> Result {
        check(jobs.len() <= crate::apply::MAX_REMOVALS, "jobs", "at most 1,000 at once")?;

        let mut outcome = Outcome::Unchanged;
        for id in jobs {
            let Some(job) = self.job(*id) else { continue };
            let still_waits = if too_late {
                self.missed_start_deadline(job)
            } else {
                job.state == JobState::Pending && self.hold(job).is_none() && self.machines(job.id) == 1
            };
            if !still_waits {
                continue;
            }
            let mut job = job.clone();
            outcome = Outcome::Done;

            let reason = if too_late {
                Reason::Timeout { deadline: Deadline::Start }
            } else {
                Reason::NotProvisioned { message: truncate(message, MAX_MESSAGE) }
            };
            let end = EndReason::from(&reason);
            // An array with started tasks only gives up its other tasks, and ends when the started ones have ended.
            let has_started_tasks = self.abandon_open_tasks(*id, &reason);
            if has_started_tasks {
                continue;
            }

            finish(&mut job, reason, self.stamp());
            let state = job.state;
            let attempt = job.attempt;
            self.update_job(job);
            self.emit(&Event::JobEnded { job: *id, attempt, worker: None, state, end });
        }
        Ok(outcome)
    }

    /// Records activity of a provisioned worker, and adds `assigned` to its job count.
    pub(in crate::apply) fn record_worker_activity(&mut self, id: WorkerId, assigned: u32) {
        if let Some(provisioned) = self.provisioned_worker(id).cloned() {
            if provisioned.assigned == 0 && assigned > 0 {
                self.record_use(&provisioned);
            }
            let assigned = provisioned.assigned.saturating_add(assigned);
            self.put_provisioned_worker(ProvisionedWorker { assigned, active_at: self.stamp(), ..provisioned });
        }
    }

    /// Records that a provisioned worker has enrolled with its token, and how long that took.
    pub(in crate::apply) fn record_worker_enrollment(&mut self, id: WorkerId) {
        let starting = self.provisioned_worker(id).filter(|provisioned| provisioned.is_starting());
        let Some(provisioned) = starting.cloned() else { return };
        let now = self.stamp();

        if let Some(pool) = self.pool(&provisioned.pool).filter(|_| self.feature_level() >= PRICES_LEVEL) {
            self.write_pool(pool.clone().with_startup_time(now.0.saturating_sub(provisioned.ordered_at.0)));
        }
        self.put_provisioned_worker(ProvisionedWorker { phase: Phase::Enrolled, active_at: now, ..provisioned });
    }

    fn revoke_worker_token(&mut self, id: WorkerId) {
        let valid = self.token(TokenId(id.0)).filter(|token| token.revoked_at.is_none());
        if let Some(token) = valid {
            let token = Token { revoked_at: Some(self.stamp()), ..token.clone() };
            self.put_token(token);
        }
    }

    fn known_provider(&self, name: &str) -> Result<&Provider> {
        self.provider(name).ok_or_else(|| Refusal::Unknown { object: format!("provider {name}") })
    }

    fn known_pool(&self, name: &str) -> Result<&Pool> {
        self.pool(name).ok_or_else(|| Refusal::Unknown { object: format!("pool {name}") })
    }

    fn known_provisioned_worker(&self, id: WorkerId) -> Result<&ProvisionedWorker> {
        self.provisioned_worker(id).ok_or(Refusal::UnknownWorker { worker: id })
    }
}

impl Phase {
    /// Phases come in this order, but some may be skipped.
    fn order(&self) -> u8 {
        match self {
            Self::Ordered => 0,
            Self::Pulling => 1,
            Self::Created => 2,
            Self::Started => 3,
            Self::Enrolled => 4,
            Self::Failed { .. } | Self::Released => 5,
        }
    }
}

fn is_name(name: &str) -> bool {
    let plain = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    plain && (1..=63).contains(&name.len()) && !name.starts_with('-') && !name.ends_with('-')
}
