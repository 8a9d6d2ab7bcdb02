//! Creates and starts the container of a worker.
//!
//! An error here is the image's fault only if the agent cannot be started in it. Any other error, such as a removed
//! container or a network without free addresses, counts as transient and does not affect other images.

use std::{io, time::Duration};

use bollard::query_parameters::{CreateContainerOptionsBuilder, RemoveContainerOptionsBuilder};
use bytes::Bytes;
use tokio::{sync::Mutex, time::Instant};

use super::{
    Docker, agent,
    client::{CALL_TIMEOUT, Client, POLL_INTERVAL},
    container::{self, DATA},
    image,
    machine::free_gpus,
    refusal::Refusal,
};
use crate::{Failure, FailureKind, Observed, Phase, PullPolicy, Step, Steps, WorkerSpec, worker_name};

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Held from choosing GPUs until their container exists, so that two workers cannot choose the same GPU.
static CHOOSING: Mutex<()> = Mutex::const_new(());

impl Docker {
    pub(super) async fn make(&self, spec: &WorkerSpec, steps: Steps<'_>) -> Result<Observed, Failure> {
        self.settings.agent.check()?;
        let client = self.connect().await?;
        self.make_with(&client, spec, steps).await.map_err(|failure| match failure.kind {
            FailureKind::Refused => Failure { kind: FailureKind::StartTimeout, ..failure },
            _ => failure,
        })
    }

    async fn make_with(&self, client: &Client, spec: &WorkerSpec, steps: Steps<'_>) -> Result<Observed, Failure> {
        let name = worker_name(&spec.worker);
        let known = if let Some(known) = self.own(client, &name).await? {
            known
        } else {
            image::ensure(client, spec, steps).await?;
            self.create_container(client, &name, spec).await?;
            let created = self.find(client, &name).await?;
            steps(Step::Created);
            created
        };
        if known.phase != Phase::Created {
            return Ok(known);
        }

        self.start(client, &known.id, &spec.image).await?;
        steps(Step::Started);
        self.find(client, &known.id).await
    }

    /// Waits until a new container is visible. Engines reserve a container's name before it can be inspected.
    async fn find(&self, client: &Client, id: &str) -> Result<Observed, Failure> {
        let by = Instant::now() + CALL_TIMEOUT;
        loop {
            if let Some(found) = self.own(client, id).await? {
                return Ok(found);
            }
            if Instant::now() >= by {
                return Err(Failure::new(FailureKind::Refused, "the container was removed while it was being created"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn create_container(&self, client: &Client, name: &str, spec: &WorkerSpec) -> Result<(), Failure> {
        let options = CreateContainerOptionsBuilder::default().name(name).build();
        let limits = &self.machine(client).await?.limits;
        let _choosing = if spec.size.gpus > 0 { Some(CHOOSING.lock().await) } else { None };
        let gpus = if spec.size.gpus > 0 { free_gpus(client, spec.size.gpus).await? } else { Vec::new() };
        let body = container::body(&self.settings, spec, limits, &gpus);

        match client.call(START_TIMEOUT, client.docker.create_container(Some(options), body)).await {
            Ok(_) => Ok(()),
            // Another call for the same worker was faster.
            Err(refusal) if refusal.is_conflict() => Ok(()),
            Err(refusal) if refusal.is_late() => Err(late("created")),
            // The image was removed after the check. That is permanent only if it may not be pulled again.
            Err(refusal) if refusal.is_missing() && spec.pull == PullPolicy::Never => {
                Err(refusal.or_kind(FailureKind::ImageMissing))
            }
            Err(refusal) => Err(blame(refusal)),
        }
    }

    async fn start(&self, client: &Client, id: &str, image: &str) -> Result<(), Failure> {
        agent::install(client, &self.settings.agent, &self.maker, id, image).await?;
        let data = data_directory().map_err(|error| Failure::new(FailureKind::Refused, error.to_string()))?;
        client.upload(id, "/", data).await?;

        let Err(refusal) = client.call(START_TIMEOUT, client.docker.start_container(id, None)).await else {
            return Ok(());
        };
        if refusal.is_late() {
            return Err(late("started"));
        }

        // The container will never start, so remove it. Without `force`, this is safe even if another call has started
        // it.
        let options = RemoveContainerOptionsBuilder::default().v(true).build();
        if let Err(kept) = client.call(CALL_TIMEOUT, client.docker.remove_container(id, Some(options))).await {
            tracing::debug!(container = id, error = %Failure::from(kept), "cannot remove a container that failed to start");
        }
        Err(blame(refusal))
    }
}

fn late(what: &str) -> Failure {
    Failure::new(FailureKind::StartTimeout, format!("the container was not {what} within {START_TIMEOUT:?}"))
}

/// Classifies an error as the image's fault if the agent cannot be started in it. Unknown errors are transient.
fn blame(refusal: Refusal) -> Failure {
    const OF_PROGRAM: [&str; 5] =
        ["unable to find user", "unable to find group", "exec: \"", "chdir to cwd", "is not a directory"];

    let failure = refusal.or_kind(FailureKind::StartTimeout);
    let is_of_program = OF_PROGRAM.iter().any(|pattern| failure.words.contains(pattern));
    if failure.kind == FailureKind::StartTimeout && is_of_program {
        return Failure { kind: FailureKind::AgentFailed, ..failure };
    }
    failure
}

/// A tar archive with the directory [`DATA`], which is world-writable like `/tmp`.
fn data_directory() -> io::Result<Bytes> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Directory);
    header.set_size(0);
    header.set_mode(0o1777);
    archive.append_data(&mut header, DATA, io::empty())?;
    archive.into_inner().map(Bytes::from)
}
