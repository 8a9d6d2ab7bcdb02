//! Creates and deletes the Secret and the Pod of a worker.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use tokio::time::{Instant, sleep};

use super::{
    Kubernetes,
    cluster::{CALL_TIMEOUT, Cluster, call, exactly},
    id::{Id, Resource},
    observe, pod,
    start::WaitReporter,
};
use crate::{Failure, FailureKind, Observed, Phase, Steps, WorkerSpec, worker_name};

/// The interval for polling a starting Pod grows from this minimum to the maximum.
pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How many times to try creating an object if concurrent updates of a quota cause conflicts.
const TRIES: u32 = 5;

pub(super) fn next_poll_interval(interval: Duration) -> Duration {
    interval.mul_f64(1.15).min(MAX_POLL_INTERVAL)
}

impl Kubernetes {
    pub(super) async fn make(&self, spec: &WorkerSpec, steps: Steps<'_>) -> Result<Observed, Failure> {
        let begun = Instant::now();
        let mut reporter = WaitReporter::new(steps);
        let cluster = self.connect().await?;

        let name = worker_name(&spec.worker);
        let known = match self.own_pod(&cluster, &name).await? {
            Some(known) => known,
            None => self.begin(&cluster, spec, begun + self.wait_limit(spec), &mut reporter).await?,
        };
        if known.phase != Phase::Created {
            return Ok(known);
        }

        let id = Id::read(&known.id);
        let started = match cluster.adopt(&id).await {
            // Two errors are harmless. A missing Secret shows up in the Pod's status. A transient error leaves the
            // Secret without an owner, but `remove_pod` still deletes it.
            Err(refusal) if !refusal.is_missing() && !refusal.is_passing() => Err(refusal.into()),
            _ => self.wait(&cluster, spec, &id, begun, &mut reporter).await,
        };

        // Delete a Pod that cannot start.
        if let Err(failure) = &started
            && failure.kind != FailureKind::Unreachable
            && let Err(kept) = self.remove_pod(&cluster, &id).await
        {
            tracing::debug!(pod = id.name, error = %kept, "a Pod that cannot start stays until the next sweep");
        }
        started
    }

    /// Creates the Secret and then the Pod. A node that dies in between leaves a Secret, which `list` finds.
    async fn begin(
        &self,
        cluster: &Cluster,
        spec: &WorkerSpec,
        by: Instant,
        reporter: &mut WaitReporter<'_>,
    ) -> Result<Observed, Failure> {
        let secret = pod::secret(&self.settings, spec)?;
        let name = worker_name(&spec.worker);

        // The UID is `None` if the Secret already existed.
        let new_secret_uid = create_or_find(
            || async {
                cluster.secrets.create(&PostParams::default(), &secret).await.map(|secret| secret.metadata.uid)
            },
            || async {
                let Some(known) = cluster.secret(&name).await? else { return Ok(None) };
                observe::worker_of(&self.settings.owner, &known)?;
                Ok(Some(None))
            },
            by,
            reporter,
        )
        .await?;

        let mut made = self.place(cluster, spec, by, reporter).await;
        // A default size may violate the namespace's LimitRange. Retry with requests equal to limits: raise the
        // requests if they are below the minimum, and otherwise lower the limits.
        if let Err(failure) = &made
            && failure.kind == FailureKind::Unschedulable
            && spec.least != spec.size
        {
            let size = if failure.words.contains("minimum") { spec.size } else { spec.least };
            made = self.place(cluster, &WorkerSpec { size, least: size, ..spec.clone() }, by, reporter).await;
        }

        if made.is_err()
            && let Some(uid) = new_secret_uid
        {
            let id = Id { resource: Resource::Secret, name, uid };
            if let Err(kept) = remove_secret(cluster, &id).await {
                tracing::debug!(secret = id.name, error = %kept, "a Secret without a Pod stays until the next sweep");
            }
        }
        observe::observe(&self.settings.owner, &made?)
    }

    /// Creates the Pod, or returns the existing one.
    async fn place(
        &self,
        cluster: &Cluster,
        spec: &WorkerSpec,
        by: Instant,
        reporter: &mut WaitReporter<'_>,
    ) -> Result<Pod, Failure> {
        let pod = pod::pod(&self.settings, spec)?;
        let name = worker_name(&spec.worker);
        create_or_find(
            || async { cluster.pods.create(&PostParams::default(), &pod).await },
            || async { cluster.pod(&name).await.map_err(Failure::from) },
            by,
            reporter,
        )
        .await
    }

    /// Removes a Pod and the Secret that belongs to it. Returns when both are gone.
    pub(super) async fn remove_pod(&self, cluster: &Cluster, id: &Id) -> Result<(), Failure> {
        let is_there = || async { Ok(cluster.pod(&id.name).await?.is_some_and(|pod| id.is_of(&pod.metadata))) };
        delete(id, cluster.pods.delete(&id.name, &exactly(id)), is_there).await?;

        let Some(secret) = cluster.secret(&id.name).await? else { return Ok(()) };
        observe::worker_of(&self.settings.owner, &secret)?;
        // The Secret has no owner if the node died before `adopt`. If another Pod owns it, it belongs to a successor.
        let owner = secret.metadata.owner_references.iter().flatten().next();
        match secret.metadata.uid {
            Some(uid) if owner.is_none_or(|owner| owner.uid == id.uid) => {
                remove_secret(cluster, &Id { resource: Resource::Secret, name: id.name.clone(), uid }).await
            }
            _ => Ok(()),
        }
    }
}

/// Creates an object, or finds the one that another call for the same worker has created. Waits while a quota is
/// exhausted.
async fn create_or_find<
    T,
    C: Future<Output = Result<T, kube::Error>>,
    F: Future<Output = Result<Option<T>, Failure>>,
>(
    create: impl Fn() -> C,
    find: impl Fn() -> F,
    by: Instant,
    reporter: &mut WaitReporter<'_>,
) -> Result<T, Failure> {
    let mut tries = 0;
    let mut pause = MIN_POLL_INTERVAL;

    loop {
        let refusal = match call(create()).await {
            Ok(made) => return Ok(made),
            Err(refusal) => refusal,
        };

        // The server checks quotas first, so a quota error can also mean that the object exists.
        if (refusal.is_taken() || refusal.is_full())
            && let Some(known) = find().await?
        {
            return Ok(known);
        }

        tries += 1;
        // "Already exists" is worth a retry here: the object was not found, so it has just been deleted.
        let is_race = refusal.is_conflict() || refusal.is_taken();
        if refusal.is_full() && Instant::now() < by {
            reporter.say(format!("waits for quota: {}", Failure::from(refusal).words));
        } else if !is_race || tries >= TRIES {
            return Err(refusal.into());
        }

        sleep(pause).await;
        pause = next_poll_interval(pause);
    }
}

/// Removes a Secret. Returns when it is gone.
pub(super) async fn remove_secret(cluster: &Cluster, id: &Id) -> Result<(), Failure> {
    let is_there = || async { Ok(cluster.secret(&id.name).await?.is_some_and(|secret| id.is_of(&secret.metadata))) };
    delete(id, cluster.secrets.delete(&id.name, &exactly(id)), is_there).await
}

/// Deletes an object and waits until it is gone, which finalizers can delay.
async fn delete<T, S: Future<Output = Result<bool, Failure>>>(
    id: &Id,
    deleted: impl Future<Output = Result<T, kube::Error>>,
    is_there: impl Fn() -> S,
) -> Result<(), Failure> {
    let by = Instant::now() + CALL_TIMEOUT;
    match call(deleted).await {
        Err(refusal) if refusal.is_missing() || refusal.is_of_another() => return Ok(()),
        Err(refusal) => return Err(refusal.into()),
        Ok(_) => {}
    }

    while is_there().await? {
        if Instant::now() >= by {
            let words = format!("{id} is still there {CALL_TIMEOUT:?} after it was deleted; does it have finalizers?");
            return Err(Failure::new(FailureKind::Refused, words));
        }
        sleep(MIN_POLL_INTERVAL).await;
    }
    Ok(())
}
