//! gRPC's health service: which services can do their work on this node now.
//!
//! Each status is computed on request, from the same readiness check as `/readyz`.

use std::{pin::Pin, sync::Arc, time::Duration};

use futures::{Stream, StreamExt as _, future, stream};
use tokio::time::{MissedTickBehavior, interval};
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server::Health,
};

use crate::error;

/// Says why this node cannot take jobs. `None` if it can.
pub type ReadinessCheck = Arc<dyn Fn() -> Option<&'static str> + Send + Sync>;

/// How often a watched status is polled. Polling is needed, because no event reports the loss of a majority.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Services that can do their work only while the node can take jobs. The empty name is the node as a whole.
const SERVING_WHEN_READY: &[&str] = &[
    "",
    "hodei.v1.AuditService",
    "hodei.v1.CaService",
    "hodei.v1.FileService",
    "hodei.v1.HistoryService",
    "hodei.v1.JobExecutionService",
    "hodei.v1.KeyService",
    "hodei.v1.LimitService",
    "hodei.v1.LogStreamService",
    "hodei.v1.PipelineService",
    "hodei.v1.ProviderManagementService",
    "hodei.v1.ScheduleService",
    "hodei.v1.SchedulerService",
    "hodei.v1.SecretService",
    "hodei.v1.SecretsKeyService",
    "hodei.v1.TemplateService",
    "hodei.v1.TerminalService",
    "hodei.v1.WorkerAgentService",
];
/// Services that also answer without a majority: cluster status, metrics, Raft, and other RPCs between nodes.
const ALWAYS_SERVING: [&str; 4] =
    ["hodei.v1.ClusterService", "hodei.v1.MetricsService", "hodei.v1.PeerService", "hodei.v1.RaftService"];

/// Serves `grpc.health.v1.Health`.
pub struct Service {
    unready: ReadinessCheck,
}

impl Service {
    pub fn new(unready: ReadinessCheck) -> Self {
        Self { unready }
    }
}

fn status(service: &str, unready: &ReadinessCheck) -> ServingStatus {
    if ALWAYS_SERVING.contains(&service) {
        return ServingStatus::Serving;
    }
    match SERVING_WHEN_READY.contains(&service) {
        false => ServingStatus::ServiceUnknown,
        true if unready().is_some() => ServingStatus::NotServing,
        true => ServingStatus::Serving,
    }
}

#[tonic::async_trait]
impl Health for Service {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        match status(&service, &self.unready) {
            ServingStatus::ServiceUnknown => {
                Err(error::not_found(error::code::UNKNOWN_SERVICE, format!("no service {service:?}")))
            }
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    /// Streams the current status and each change, until the node stops or the client disconnects.
    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let unready = self.unready.clone();

        let mut timer = interval(POLL_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let ticks = stream::unfold(timer, |mut timer| async move {
            timer.tick().await;
            Some(((), timer))
        });

        let mut last = None;
        let changes = ticks.filter_map(move |()| {
            let now = status(&service, &unready);
            let changed = last.replace(now) != Some(now);
            future::ready(changed.then(|| Ok(HealthCheckResponse { status: now.into() })))
        });
        Ok(Response::new(Box::pin(changes)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn ask(service: &str) -> Request<HealthCheckRequest> {
        Request::new(HealthCheckRequest { service: service.to_owned() })
    }

    #[tokio::test(start_paused = true)]
    async fn each_service_says_whether_it_can_work() {
        let alone = Arc::new(AtomicBool::new(false));
        let is_alone = alone.clone();
        let service = Service::new(Arc::new(move || is_alone.load(Ordering::Relaxed).then_some("no quorum")));
        let check = async |name: &str| service.check(ask(name)).await.map(|answer| answer.into_inner().status());
        let mut watched = service.watch(ask("")).await.unwrap().into_inner();
        let mut next = async || watched.next().await.unwrap().unwrap().status();
        assert_eq!(next().await, ServingStatus::Serving);
        assert_eq!(check("hodei.v1.JobExecutionService").await.unwrap(), ServingStatus::Serving);
        alone.store(true, Ordering::Relaxed);
        assert_eq!(next().await, ServingStatus::NotServing);
        for (name, now) in [
            ("", ServingStatus::NotServing),
            ("hodei.v1.JobExecutionService", ServingStatus::NotServing),
            ("hodei.v1.ClusterService", ServingStatus::Serving),
        ] {
            assert_eq!(check(name).await.unwrap(), now, "{name}");
        }
        assert_eq!(check("hodei.v1.Nothing").await.unwrap_err().code(), tonic::Code::NotFound);
    }

    #[test]
    fn every_service_has_a_status() {
        let paths = crate::operations::rpcs().filter_map(|(path, _)| path.strip_prefix('/')?.split_once('/'));
        for (service, _) in paths.filter(|(service, _)| service.starts_with("hodei.")) {
            assert!(SERVING_WHEN_READY.contains(&service) || ALWAYS_SERVING.contains(&service), "{service}");
        }
    }
}
