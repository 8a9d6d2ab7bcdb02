//! The objects of one namespace. Each call has a deadline.

use std::{future::Future, time::Duration};

use k8s_openapi::api::core::v1::{Event, Pod, Secret};
use kube::{
    Api, Client,
    api::{DeleteParams, ListParams, LogParams, Patch, PatchParams, Preconditions},
    core::PartialObjectMeta,
};
use serde_json::json;
use tokio::time::timeout;

use super::{api_error::ApiError, events::PodEvents, id::Id, pod::owner_labels};
use crate::{Failure, Owner};

/// The timeout of calls that the API server answers immediately.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A run of a container that the kubelet may have restarted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Run {
    Current,
    Previous,
}

/// A namespace of a cluster.
pub(super) struct Cluster {
    pub(super) client: Client,
    pub(super) pods: Api<Pod>,
    pub(super) secrets: Api<Secret>,
    events: Api<Event>,
}

impl Cluster {
    pub(super) fn new(client: &Client, namespace: &str) -> Self {
        Self {
            client: client.clone(),
            pods: Api::namespaced(client.clone(), namespace),
            secrets: Api::namespaced(client.clone(), namespace),
            events: Api::namespaced(client.clone(), namespace),
        }
    }

    pub(super) async fn pod(&self, name: &str) -> Result<Option<Pod>, ApiError> {
        call(self.pods.get_opt(name)).await
    }

    /// A Secret's metadata, without its content.
    pub(super) async fn secret(&self, name: &str) -> Result<Option<PartialObjectMeta<Secret>>, Failure> {
        Ok(call(self.secrets.get_metadata_opt(name)).await?)
    }

    /// The label selector for an owner's objects.
    pub(super) fn owner_selector(owner: &Owner) -> ListParams {
        let labels = owner_labels(owner).map(|(key, value)| format!("{key}={value}"));
        ListParams::default().labels(&labels.join(","))
    }

    /// Makes the Pod the owner of the Secret of the same name, so that the cluster removes both together.
    pub(super) async fn adopt(&self, pod: &Id) -> Result<(), ApiError> {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid});
        let patch = Patch::Merge(json!({"metadata": {"ownerReferences": [owner]}}));
        call(self.secrets.patch_metadata(&pod.name, &PatchParams::default(), &patch)).await.map(drop)
    }

    /// Makes the kubelet stop the Pod's containers gracefully. The Pod remains, so its exit status can be read.
    pub(super) async fn terminate(&self, pod: &Id) -> Result<(), ApiError> {
        // The UID is a precondition: the server rejects the patch if the Pod was replaced.
        let patch = Patch::Merge(json!({"metadata": {"uid": pod.uid}, "spec": {"activeDeadlineSeconds": 1}}));
        call(self.pods.patch(&pod.name, &PatchParams::default(), &patch)).await.map(drop)
    }

    /// The Pod's events. Empty if they cannot be read, for example for lack of permission.
    pub(super) async fn events(&self, pod: &Id) -> PodEvents {
        let selector = ListParams::default().fields(&format!("involvedObject.uid={}", pod.uid));
        PodEvents::new(call(self.events.list(&selector)).await.map_or_default(|events| events.items))
    }

    /// The last lines of a container's output. Empty if the container never started or the Pod is gone.
    pub(super) async fn tail(&self, pod: &str, container: &str, run: Run, lines: u32) -> Result<Vec<String>, Failure> {
        let params = LogParams {
            container: Some(container.to_owned()),
            previous: run == Run::Previous,
            tail_lines: Some(lines.into()),
            ..LogParams::default()
        };
        match call(self.pods.logs(pod, &params)).await {
            Ok(text) => Ok(text.lines().map(str::to_owned).collect()),
            Err(error) if error.is_not_found() || error.is_bad_request() => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Parameters that delete an object without a grace period, and only if its UID matches.
pub(super) fn delete_params(id: &Id) -> DeleteParams {
    let preconditions = Preconditions { uid: Some(id.uid.clone()), resource_version: None };
    DeleteParams::background().grace_period(0).preconditions(preconditions)
}

pub(super) async fn call<T>(response: impl Future<Output = Result<T, kube::Error>>) -> Result<T, ApiError> {
    match timeout(CALL_TIMEOUT, response).await {
        Ok(response) => response.map_err(ApiError::from),
        Err(_) => Err(ApiError::timed_out(CALL_TIMEOUT)),
    }
}
