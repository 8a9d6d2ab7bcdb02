//! The containers of a worker's services. Each is named `hodei-worker-<id>-<service>`, and joins the network namespace
//! of the worker's container, which must run by then.
//!
//! The engine does not remove them with the worker. They have the worker's labels, so they are listed like workers,
//! and the node's sweep removes any that a crash has left behind.

use bollard::query_parameters::CreateContainerOptionsBuilder;

use super::{
    Docker,
    api_error::ApiError,
    client::Client,
    container,
    create::{START_TIMEOUT, timed_out},
    image::{self, ImageSource},
};
use crate::{
    Failure, FailureKind, ObservedService, ObservedWorker, OnCreateStep, Phase, ServiceSpec, WorkerSpec,
    service::attribute, worker_name,
};

pub(super) fn container_name(worker: &str, service: &str) -> String {
    format!("{}-{service}", worker_name(worker))
}

/// Pulls the services' images as the pull policy requires.
pub(super) async fn ensure_images(client: &Client, spec: &WorkerSpec, steps: OnCreateStep<'_>) -> Result<(), Failure> {
    for service in &spec.services {
        let source = ImageSource { name: &service.image, pull: service.pull, credential: service.credential.as_ref() };
        image::ensure(client, source, steps).await.map_err(|failure| attribute(&service.name, failure))?;
    }
    Ok(())
}

impl Docker {
    /// Creates and starts the services of a running worker that have never been started. Returns the worker's status.
    pub(super) async fn start_services(
        &self,
        client: &Client,
        spec: &WorkerSpec,
        worker: ObservedWorker,
    ) -> Result<ObservedWorker, Failure> {
        for service in &spec.services {
            let Err(failure) = self.start_service(client, spec, &worker.id, service).await else { continue };

            // Nothing can join the network of a worker that has exited, so the service is not at fault then.
            let current = self.wait_until_visible(client, &worker.id).await?;
            return if current.phase == Phase::Running { Err(attribute(&service.name, failure)) } else { Ok(current) };
        }
        Ok(worker)
    }

    async fn start_service(
        &self,
        client: &Client,
        spec: &WorkerSpec,
        worker_container: &str,
        service: &ServiceSpec,
    ) -> Result<(), Failure> {
        let name = container_name(&spec.worker, &service.name);
        let limits = &self.machine(client).await?.limits;
        let body = container::service_body(&self.settings, spec, limits, worker_container, service);
        let options = CreateContainerOptionsBuilder::default().name(&name).build();

        let created = client.call(START_TIMEOUT, client.docker.create_container(Some(options), body)).await;
        // A conflict means that an earlier or concurrent call has created the container.
        if let Some(error) = created.err().filter(|error| !error.is_conflict()) {
            return Err(classify(error, "created"));
        }

        let container = self.wait_until_visible(client, &name).await?;
        if container.phase != Phase::Created {
            return Ok(());
        }
        hodei_common::failpoint!("provision::before-service-start");
        let started = client.call(START_TIMEOUT, client.docker.start_container(&container.id, None)).await;
        started.map(drop).map_err(|error| classify(error, "started"))
    }

    pub(super) async fn read_service(
        &self,
        worker: &str,
        service: &str,
        lines: u32,
    ) -> Result<Option<ObservedService>, Failure> {
        let client = self.connect().await?;
        let Some(container) = self.observe_owned(&client, &container_name(worker, service)).await? else {
            return Ok(None);
        };

        let exit = if let Phase::Exited(exit) = container.phase { Some(exit) } else { None };
        Ok(Some(ObservedService { exit, lines: client.tail(&container.id, lines).await? }))
    }
}

fn classify(error: ApiError, step: &str) -> Failure {
    if error.is_timeout() {
        return timed_out(step);
    }

    // The engine has just started the worker, so it forbids only this service, for example by a policy on images.
    let is_forbidden = error.status == Some(403);
    let failure = Failure::from(error);
    if is_forbidden { Failure { kind: FailureKind::ServiceFailed, ..failure } } else { failure }
}

#[cfg(test)]
mod tests {
    use bollard::errors::Error;

    use super::*;

    #[test]
    fn a_forbidden_service_does_not_pause_the_provider() {
        let error = Error::DockerResponseServerError { status_code: 403, message: "not this image".to_owned() };
        assert_eq!(attribute("db", classify(error.into(), "created")).kind, FailureKind::ServiceFailed);
    }
}
