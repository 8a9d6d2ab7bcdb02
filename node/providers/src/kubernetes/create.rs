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

/// The first and the longest interval at which a starting Pod is polled.
pub(super) const POLL_INTERVAL_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
/// How often to create an object that the server refuses because others change the same quota.
const TRIES: u32 = 5;

impl Kubernetes {
    pub(super) async fn make(&self, spec: &WorkerSpec, steps: Steps<'_>) -> Result<Observed, Failure> {
        let begun = Instant::now();
        let mut words = WaitReporter::new(steps);
        let cluster = self.connect().await?;
        let name = worker_name(&spec.worker);
        let known = match self.own_pod(&cluster, &name).await? {
            Some(known) => known,
            None => self.begin(&cluster, spec, begun + self.wait_limit(spec), &mut words).await?,
        };
        if known.phase != Phase::Created {
            return Ok(known);
        }
        let id = Id::read(&known.id);
        let started = match cluster.adopt(&id).await {
            // A Secret that is missing shows in the Pod's status, and one without an owner is removed with the Pod.
            Err(refusal) if !refusal.is_missing() && !refusal.is_passing() => Err(refusal.into()),
            _ => self.wait(&cluster, spec, &id, begun, &mut words).await,
        };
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
        words: &mut WaitReporter<'_>,
    ) -> Result<Observed, Failure> {
        let secret = pod::secret(&self.settings, spec)?;
        let name = worker_name(&spec.worker);
        // Known if this call has made it.
        let secret = create(
            || async { cluster.secrets.create(&PostParams::default(), &secret).await.map(|made| made.metadata.uid) },
            || async {
                let Some(known) = cluster.secret(&name).await? else { return Ok(None) };
                observe::worker_of(&self.settings.owner, &known).map(|_| Some(None))
            },
            by,
            words,
        )
        .await?;
        let mut made = self.place(cluster, spec, by, words).await;
        // A default may not suit the namespace's limit range.
        if let Err(failure) = &made
            && failure.kind == FailureKind::Unschedulable
            && spec.least != spec.size
        {
            let size = if failure.words.contains("minimum") { spec.size } else { spec.least };
            made = self.place(cluster, &WorkerSpec { size, least: size, ..spec.clone() }, by, words).await;
        }
        if let (Some(uid), Err(_)) = (secret, &made) {
            let id = Id { resource: Resource::Secret, name, uid };
            if let Err(kept) = remove_secret(cluster, &id).await {
                tracing::debug!(secret = id.name, error = %kept, "a Secret without a Pod stays until the next sweep");
            }
        }
        observe::observe(&self.settings.owner, &made?)
    }

    /// Creates the Pod, or finds it.
    async fn place(
        &self,
        cluster: &Cluster,
        spec: &WorkerSpec,
        by: Instant,
        words: &mut WaitReporter<'_>,
    ) -> Result<Pod, Failure> {
        let pod = pod::pod(&self.settings, spec)?;
        let name = worker_name(&spec.worker);
        create(
            || async { cluster.pods.create(&PostParams::default(), &pod).await },
            || async { cluster.pod(&name).await.map_err(Failure::from) },
            by,
            words,
        )
        .await
    }

    /// Removes a Pod and the Secret that belongs to it. Returns when both are gone.
    pub(super) async fn remove_pod(&self, cluster: &Cluster, id: &Id) -> Result<(), Failure> {
        let is_there = || async { Ok(cluster.pod(&id.name).await?.is_some_and(|pod| id.is_of(&pod.metadata))) };
        delete(id, cluster.pods.delete(&id.name, &exactly(id)), is_there).await?;
        let Some(secret) = cluster.secret(&id.name).await? else { return Ok(()) };
        observe::worker_of(&self.settings.owner, &secret)?;
        // None: the node died before it could make the Pod the Secret's owner.
        let owner = secret.metadata.owner_references.iter().flatten().next();
        match secret.metadata.uid {
            Some(uid) if owner.is_none_or(|owner| owner.uid == id.uid) => {
                remove_secret(cluster, &Id { resource: Resource::Secret, name: id.name.clone(), uid }).await
            }
            _ => Ok(()),
        }
    }
}

/// Creates an object, or finds the one that another call for the same worker has created. Waits while a quota is exhausted.
async fn create<T, C: Future<Output = Result<T, kube::Error>>, F: Future<Output = Result<Option<T>, Failure>>>(
    create: impl Fn() -> C,
    find: impl Fn() -> F,
    by: Instant,
    words: &mut WaitReporter<'_>,
) -> Result<T, Failure> {
    let mut tries = 0;
    let mut pause = POLL_INTERVAL_RANGE.0;
    loop {
        let refusal = match call(create()).await {
            Ok(made) => return Ok(made),
            Err(refusal) => refusal,
        };
        if (refusal.is_taken() || refusal.is_full())
            && let Some(known) = find().await?
        {
            return Ok(known);
        }
        tries += 1;
        let waits = refusal.is_full() && Instant::now() < by;
        // One that was taken is gone again.
        if !waits && (tries >= TRIES || !refusal.is_conflict() && !refusal.is_taken()) {
            return Err(refusal.into());
        }
        if waits {
            words.say(format!("waits for quota: {}", Failure::from(refusal).words));
        }
        sleep(pause).await;
        pause = pause.mul_f64(1.15).min(POLL_INTERVAL_RANGE.1);
    }
}

/// Removes a Secret. Returns when it is gone.
pub(super) async fn remove_secret(cluster: &Cluster, id: &Id) -> Result<(), Failure> {
    let is_there = || async { Ok(cluster.secret(&id.name).await?.is_some_and(|secret| id.is_of(&secret.metadata))) };
    delete(id, cluster.secrets.delete(&id.name, &exactly(id)), is_there).await
}

/// Deletes an object and waits until it is gone: somebody's finalizer can delay that.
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
        sleep(POLL_INTERVAL_RANGE.0).await;
    }
    Ok(())
}
