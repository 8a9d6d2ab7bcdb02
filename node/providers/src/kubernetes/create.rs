//! Creates and deletes the Secret and the Pod of a worker.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use tokio::time::{Instant, sleep};

use super::{
    Kubernetes,
    cluster::{CALL_TIMEOUT, Cluster, call, delete_params},
    id::{Id, Resource},
    observe, pod,
    start::WaitReporter,
};
use crate::{Failure, FailureKind, ObservedWorker, OnCreateStep, Phase, WorkerSpec, worker_name};

/// The interval for polling a starting Pod grows from this minimum to the maximum.
pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How many times to try creating an object if concurrent updates of a quota cause conflicts.
const MAX_CREATE_TRIES: u32 = 5;

pub(super) fn next_poll_interval(interval: Duration) -> Duration {
    interval.mul_f64(1.15).min(MAX_POLL_INTERVAL)
}

impl Kubernetes {
    /// Creates the worker's Secret and Pod unless they exist, and waits until the agent runs.
    pub(super) async fn create_worker(
        &self,
        spec: &WorkerSpec,
        steps: OnCreateStep<'_>,
    ) -> Result<ObservedWorker, Failure> {
        let started_at = Instant::now();
        let mut reporter = WaitReporter::new(steps);
        let cluster = self.connect().await?;

        let name = worker_name(&spec.worker);
        let existing = match self.observe_by_name(&cluster, &name).await? {
            Some(existing) => existing,
            None => self.create_objects(&cluster, spec, started_at + self.wait_limit(spec), &mut reporter).await?,
        };
        if existing.phase != Phase::Created {
            return Ok(existing);
        }

        // Make the Pod the owner of its Secret. Two errors are harmless. A missing Secret shows up in the Pod's status.
        // A transient error leaves the Secret without an owner, but `remove_pod` still deletes the Secret.
        let id = Id::parse(&existing.id);
        let adopt_error = cluster.adopt(&id).await.err();
        let fatal_error = adopt_error.filter(|error| !error.is_not_found() && !error.is_transient());

        let start_result = match fatal_error {
            Some(error) => Err(error.into()),
            None => self.wait_until_started(&cluster, spec, &id, started_at, &mut reporter).await,
        };

        // Delete a Pod that cannot start, unless the API server is unreachable.
        if let Err(failure) = &start_result
            && failure.kind != FailureKind::Unreachable
        {
            let removal = self.remove_pod(&cluster, &id).await;
            if let Err(error) = removal {
                tracing::debug!(pod = id.name, %error, "a Pod that cannot start stays until the next sweep");
            }
        }
        start_result
    }

    /// Creates the Secret and then the Pod. A node that dies in between leaves a Secret, which `list` finds.
    async fn create_objects(
        &self,
        cluster: &Cluster,
        spec: &WorkerSpec,
        deadline: Instant,
        reporter: &mut WaitReporter<'_>,
    ) -> Result<ObservedWorker, Failure> {
        let new_secret_uid = self.create_secret(cluster, spec, deadline, reporter).await?;
        let mut pod_result = self.create_pod(cluster, spec, deadline, reporter).await;

        // A Pod of the default size has requests (`min_size`) below its limits (`size`), and the namespace's LimitRange
        // may reject either value. Retry with equal values: raise the requests if they were below the LimitRange's
        // minimum, and otherwise lower the limits.
        if let Err(failure) = &pod_result
            && failure.kind == FailureKind::Unschedulable
            && spec.min_size != spec.size
        {
            let size = if failure.message.contains("minimum") { spec.size } else { spec.min_size };
            let resized_spec = WorkerSpec { size, min_size: size, ..spec.clone() };
            pod_result = self.create_pod(cluster, &resized_spec, deadline, reporter).await;
        }

        // If the Pod could not be created, delete the new Secret again.
        if pod_result.is_err()
            && let Some(uid) = new_secret_uid
        {
            let id = Id { resource: Resource::Secret, name: worker_name(&spec.worker), uid };
            if let Err(error) = remove_secret(cluster, &id).await {
                tracing::debug!(secret = id.name, %error, "a Secret without a Pod stays until the next sweep");
            }
        }
        observe::observe(&self.settings.owner, &pod_result?)
    }

    /// Creates the Secret and returns its UID. Returns `None` if the Secret already exists.
    async fn create_secret(
        &self,
        cluster: &Cluster,
        spec: &WorkerSpec,
        deadline: Instant,
        reporter: &mut WaitReporter<'_>,
    ) -> Result<Option<String>, Failure> {
        let secret = pod::secret(&self.settings, spec)?;
        let name = worker_name(&spec.worker);
        create_or_find(
            || async {
                cluster.secrets.create(&PostParams::default(), &secret).await.map(|secret| secret.metadata.uid)
            },
            || async {
                let Some(existing) = cluster.secret(&name).await? else { return Ok(None) };
                // Fail if the Secret belongs to another provider.
                observe::worker_of(&self.settings.owner, &existing)?;
                let new_uid = None;
                Ok(Some(new_uid))
            },
            deadline,
            reporter,
        )
        .await
    }

    /// Creates the Pod, or returns the existing one.
    async fn create_pod(
        &self,
        cluster: &Cluster,
        spec: &WorkerSpec,
        deadline: Instant,
        reporter: &mut WaitReporter<'_>,
    ) -> Result<Pod, Failure> {
        let pod = pod::pod(&self.settings, spec)?;
        let name = worker_name(&spec.worker);
        create_or_find(
            || async { cluster.pods.create(&PostParams::default(), &pod).await },
            || async { cluster.pod(&name).await.map_err(Failure::from) },
            deadline,
            reporter,
        )
        .await
    }

    /// Removes a Pod and the Secret that belongs to it. Returns when both are gone.
    pub(super) async fn remove_pod(&self, cluster: &Cluster, id: &Id) -> Result<(), Failure> {
        let still_exists =
            || async { Ok(cluster.pod(&id.name).await?.is_some_and(|pod| id.identifies(&pod.metadata))) };
        delete(id, cluster.pods.delete(&id.name, &delete_params(id)), still_exists).await?;

        let Some(secret) = cluster.secret(&id.name).await? else { return Ok(()) };
        observe::worker_of(&self.settings.owner, &secret)?;
        // Delete the Secret unless a newer Pod of the same name owns it. It has no owner if the node died before
        // `adopt`.
        let owner = secret.metadata.owner_references.iter().flatten().next();
        match secret.metadata.uid {
            Some(uid) if owner.is_none_or(|owner| owner.uid == id.uid) => {
                remove_secret(cluster, &Id { resource: Resource::Secret, name: id.name.clone(), uid }).await
            }
            _ => Ok(()),
        }
    }
}

/// Creates an object with `create`. If a concurrent call has already created it, returns the result of `find` instead.
/// If a quota is exhausted, retries until `deadline`. If the call races with another update, retries a few times.
async fn create_or_find<
    T,
    C: Future<Output = Result<T, kube::Error>>,
    F: Future<Output = Result<Option<T>, Failure>>,
>(
    create: impl Fn() -> C,
    find: impl Fn() -> F,
    deadline: Instant,
    reporter: &mut WaitReporter<'_>,
) -> Result<T, Failure> {
    let mut tries = 0;
    let mut interval = MIN_POLL_INTERVAL;

    loop {
        let error = match call(create()).await {
            Ok(created) => return Ok(created),
            Err(error) => error,
        };

        // The server checks quotas first, so a quota error can also mean that the object exists.
        if (error.already_exists() || error.exceeds_quota())
            && let Some(existing) = find().await?
        {
            return Ok(existing);
        }

        tries += 1;
        // "Already exists" is worth a retry here: the object was not found, so it has just been deleted.
        let is_race = error.is_conflict() || error.already_exists();
        let may_retry_race = is_race && tries < MAX_CREATE_TRIES;
        if error.exceeds_quota() && Instant::now() < deadline {
            reporter.report(format!("waits for quota: {}", Failure::from(error).message));
        } else if !may_retry_race {
            return Err(error.into());
        }

        sleep(interval).await;
        interval = next_poll_interval(interval);
    }
}

/// Removes a Secret. Returns when it is gone.
pub(super) async fn remove_secret(cluster: &Cluster, id: &Id) -> Result<(), Failure> {
    let still_exists =
        || async { Ok(cluster.secret(&id.name).await?.is_some_and(|secret| id.identifies(&secret.metadata))) };
    delete(id, cluster.secrets.delete(&id.name, &delete_params(id)), still_exists).await
}

/// Deletes an object and waits until it is gone, which finalizers can delay.
async fn delete<T, S: Future<Output = Result<bool, Failure>>>(
    id: &Id,
    deleted: impl Future<Output = Result<T, kube::Error>>,
    still_exists: impl Fn() -> S,
) -> Result<(), Failure> {
    let deadline = Instant::now() + CALL_TIMEOUT;
    match call(deleted).await {
        Err(error) if error.is_not_found() || error.is_uid_mismatch() => return Ok(()),
        Err(error) => return Err(error.into()),
        Ok(_) => {}
    }

    while still_exists().await? {
        if Instant::now() >= deadline {
            let message =
                format!("{id} is still there {CALL_TIMEOUT:?} after it was deleted; does it have finalizers?");
            return Err(Failure::new(FailureKind::Refused, message));
        }
        sleep(MIN_POLL_INTERVAL).await;
    }
    Ok(())
}
