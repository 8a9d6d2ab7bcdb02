//! Creates and starts the container of a worker.
//!
//! An error here is the image's fault only if the agent cannot be started in it. A rejected mount is the
//! provider's fault. Any other error, such as a removed container or a network without free addresses, counts as
//! transient and does not affect other images.

use std::time::Duration;

use bollard::{
    models::ContainerInspectResponse,
    query_parameters::{CreateContainerOptionsBuilder, RemoveContainerOptionsBuilder},
};
use tokio::{sync::Mutex, time::Instant};

use super::{
    Docker, agent,
    api_error::ApiError,
    client::{CALL_TIMEOUT, Client, POLL_INTERVAL},
    container, directories,
    image::{self, ImageSource},
    inspect,
    machine::choose_gpus,
    mounts, services,
};
use crate::{
    CreateStep, Failure, FailureKind, ObservedWorker, OnCreateStep, Phase, PullPolicy, WorkerSpec, worker_name,
};

pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Held from choosing GPUs until their container exists, so that two workers cannot choose the same GPU.
static GPU_ALLOCATION: Mutex<()> = Mutex::const_new(());

impl Docker {
    pub(super) async fn create_worker(
        &self,
        spec: &WorkerSpec,
        steps: OnCreateStep<'_>,
    ) -> Result<ObservedWorker, Failure> {
        self.settings.agent.check()?;
        let client = self.connect().await?;
        self.create_and_start(&client, spec, steps).await.map_err(|failure| match failure.kind {
            _ if mounts::is_rejected(&failure) => Failure { kind: FailureKind::Refused, ..failure },
            FailureKind::Refused => Failure { kind: FailureKind::StartTimeout, ..failure },
            _ => failure,
        })
    }

    async fn create_and_start(
        &self,
        client: &Client,
        spec: &WorkerSpec,
        steps: OnCreateStep<'_>,
    ) -> Result<ObservedWorker, Failure> {
        let name = worker_name(&spec.worker);
        let (inspected, mut container) = if let Some(existing) = client.inspect(&name).await? {
            let container = inspect::observe(&self.settings.owner, &existing)?;
            image::report(client, &existing, spec, None, steps).await?;
            (existing, container)
        } else {
            let source = ImageSource { name: &spec.image, pull: spec.pull, credential: spec.credential.as_ref() };
            let pull_error = image::ensure(client, source, steps).await?;
            services::ensure_images(client, spec, steps).await?;
            self.create_container(client, &name, spec).await?;

            let created = inspect_when_visible(client, &name).await?;
            let container = inspect::observe(&self.settings.owner, &created)?;
            image::report(client, &created, spec, pull_error, steps).await?;
            steps(CreateStep::Created);
            (created, container)
        };

        if container.phase == Phase::Created {
            agent::install(client, &self.settings.agent, &self.loader_owner, &container.id, &spec.image).await?;
            directories::prepare(client, &self.settings, spec, &inspected).await?;
            start(client, &container.id).await?;
            steps(CreateStep::Started);
            container = self.wait_until_visible(client, &container.id).await?;
        }
        if container.phase == Phase::Running {
            container = self.start_services(client, spec, container).await?;
        }
        Ok(container)
    }

    pub(super) async fn wait_until_visible(&self, client: &Client, id: &str) -> Result<ObservedWorker, Failure> {
        inspect::observe(&self.settings.owner, &inspect_when_visible(client, id).await?)
    }

    async fn create_container(&self, client: &Client, name: &str, spec: &WorkerSpec) -> Result<(), Failure> {
        let options = CreateContainerOptionsBuilder::default().name(name).build();
        let limits = &self.machine(client).await?.limits;
        let cluster = &self.settings.owner.cluster;
        let _gpu_lock = if spec.size.gpus > 0 { Some(GPU_ALLOCATION.lock().await) } else { None };
        let gpus = if spec.size.gpus > 0 { choose_gpus(client, cluster, spec).await? } else { Vec::new() };
        let body = container::body(&self.settings, spec, limits, &gpus);

        match client.call(START_TIMEOUT, client.docker.create_container(Some(options), body)).await {
            Ok(_) => Ok(()),
            // Another call for the same worker was faster.
            Err(error) if error.is_conflict() => Ok(()),
            Err(error) if error.is_timeout() => Err(timed_out("created")),
            // The image was removed after `image::ensure` found it. A retry would pull it again, unless the policy is
            // `never`.
            Err(error) if error.is_not_found() && spec.pull == PullPolicy::Never => {
                Err(error.or_kind(FailureKind::ImageMissing))
            }
            Err(error) => Err(classify(error)),
        }
    }
}

/// Waits until a new container is visible. Engines reserve a container's name before it can be inspected.
async fn inspect_when_visible(client: &Client, id: &str) -> Result<ContainerInspectResponse, Failure> {
    let deadline = Instant::now() + CALL_TIMEOUT;
    loop {
        if let Some(found) = client.inspect(id).await? {
            return Ok(found);
        }
        if Instant::now() >= deadline {
            return Err(Failure::new(FailureKind::Refused, "the container was removed while it was being created"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn start(client: &Client, id: &str) -> Result<(), Failure> {
    let Err(error) = client.call(START_TIMEOUT, client.docker.start_container(id, None)).await else {
        return Ok(());
    };
    if error.is_timeout() {
        return Err(timed_out("started"));
    }

    // Remove the container that failed to start. If a concurrent call has started it after all, the engine rejects
    // the removal, because `force` is not set.
    let options = RemoveContainerOptionsBuilder::default().v(true).build();
    if let Err(error) = client.call(CALL_TIMEOUT, client.docker.remove_container(id, Some(options))).await {
        tracing::debug!(container = id, error = %Failure::from(error), "cannot remove a container that failed to start");
    }
    Err(classify(error))
}

pub(super) fn timed_out(what: &str) -> Failure {
    Failure::new(FailureKind::StartTimeout, format!("the container was not {what} within {START_TIMEOUT:?}"))
}

/// Classifies an error as the image's fault if the agent cannot be started in it. Unknown errors are transient.
fn classify(error: ApiError) -> Failure {
    const EXEC_ERRORS: [&str; 5] =
        ["unable to find user", "unable to find group", "exec: \"", "chdir to cwd", "is not a directory"];

    let failure = error.or_kind(FailureKind::StartTimeout);
    let is_exec_error = EXEC_ERRORS.iter().any(|pattern| failure.message.contains(pattern));
    if failure.kind == FailureKind::StartTimeout && is_exec_error {
        return Failure { kind: FailureKind::AgentFailed, ..failure };
    }
    failure
}
