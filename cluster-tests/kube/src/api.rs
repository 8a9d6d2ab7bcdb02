//! Handles requests: finds out what a request is about, checks the rights, and carries it out.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering},
    },
};

use axum::{
    Json,
    body::Bytes,
    extract::{Query, State},
    http::{HeaderMap, Method, Uri, header},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};

use crate::{
    admission, discovery,
    refusal::Refusal,
    rights::{self, AccessRequest, Users},
    runtime::Runtime,
    select::Selector,
    store::{Deletion, Key, Store},
    watching,
};

/// What all requests share.
pub(crate) struct Server {
    pub(crate) store: Store,
    pub(crate) runtime: Runtime,
    pub(crate) users: Mutex<Users>,
    /// The refusals with which the next creations of a resource are answered.
    pub(crate) refusals: Mutex<Vec<(String, Refusal)>>,
    /// How many more writes are answered; a negative number: all.
    pub(crate) writes: AtomicI64,
    /// Whether a write has got no answer.
    pub(crate) is_silent: AtomicBool,
    /// How many more requests are answered with "too many requests".
    pub(crate) busy: AtomicU32,
}

/// A path below `/api/v1`.
struct Target {
    namespace: Option<String>,
    resource: String,
    name: Option<String>,
    subresource: Option<String>,
}

impl Target {
    fn read(path: &str) -> Option<Self> {
        let parts: Vec<&str> = path.strip_prefix("/api/v1/")?.split('/').collect();
        let (namespace, parts) = match &*parts {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (Some((*namespace).to_owned()), rest.to_vec()),
            _ => (None, parts),
        };
        let part = |at: usize| parts.get(at).map(|part| (*part).to_owned());
        discovery::kind(parts.first()?)?;
        Some(Self { namespace, resource: part(0)?, name: part(1), subresource: part(2) })
    }

    fn key(&self, name: &str) -> Key {
        (self.resource.clone(), self.namespace.clone().unwrap_or_default(), name.to_owned())
    }

    fn verb(&self, method: &Method, watches: bool) -> &'static str {
        match (method.as_str(), &self.name) {
            ("GET", Some(_)) => "get",
            ("GET", None) if watches => "watch",
            ("GET", None) => "list",
            ("POST", _) => "create",
            ("PUT", _) => "update",
            ("PATCH", _) => "patch",
            ("DELETE", Some(_)) => "delete",
            _ => "deletecollection",
        }
    }
}

pub(crate) async fn handle(
    State(server): State<Arc<Server>>,
    method: Method,
    uri: Uri,
    Query(query): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    server.answer(&method, uri.path(), &query, &headers, &body).await.unwrap_or_else(IntoResponse::into_response)
}

impl Server {
    async fn answer(
        self: &Arc<Self>,
        method: &Method,
        path: &str,
        query: &BTreeMap<String, String>,
        headers: &HeaderMap,
        body: &Bytes,
    ) -> Result<Response, Refusal> {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        if self.busy.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok() {
            return Err(Refusal::new(429, "TooManyRequests", "Too many requests, please try again later."));
        }
        let token = header(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
        let users = self.users.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(answer) = discovery::answer(path) {
            rights::check(&users, token, None)?;
            return Ok(Json(answer).into_response());
        }
        let unknown = || Refusal::new(404, "NotFound", "the server could not find the requested resource");
        let target = Target::read(path).ok_or_else(unknown)?;
        let watches = query.get("watch").is_some_and(|watch| watch == "true" || watch == "1");
        let resource = match &target.subresource {
            Some(below) => format!("{}/{below}", target.resource),
            None => target.resource.clone(),
        };
        let verb = target.verb(method, watches);
        let namespace = target.namespace.as_deref().unwrap_or_default();
        rights::check(&users, token, Some(&AccessRequest { verb, resource: &resource, namespace }))?;
        if !matches!(verb, "get" | "list" | "watch") {
            self.count_write().await;
        }
        if header(header::CONTENT_TYPE).is_some_and(|kind| kind.contains("protobuf")) {
            return Err(Refusal::new(415, "UnsupportedMediaType", "this server reads only JSON"));
        }
        let only_metadata = header(header::ACCEPT).is_some_and(|accept| accept.contains("as=PartialObjectMetadata"));
        let show = |object: Value| if only_metadata { metadata_of(&object) } else { object };
        let selector = Selector {
            labels: query.get("labelSelector").cloned().unwrap_or_default(),
            fields: query.get("fieldSelector").cloned().unwrap_or_default(),
        };
        let content = || {
            let read = if body.is_empty() { Ok(json!({})) } else { serde_json::from_slice(body) };
            read.map_err(|error| Refusal::new(400, "BadRequest", error.to_string()))
        };
        let answer = match (verb, &target.name, target.subresource.as_deref()) {
            ("get", Some(name), Some("log")) => {
                let pod = self.store.get(&target.key(name))?;
                return self.runtime.log(&pod, query).await.map(IntoResponse::into_response);
            }
            ("create", Some(name), Some("eviction")) => self.evict(&target.key(name))?,
            (_, _, Some(_)) => return Err(unknown()),
            ("watch", ..) => {
                let resource = (target.resource, target.namespace);
                return Ok(watching::answer(self.clone(), resource, selector, query));
            }
            ("list", ..) => {
                let (items, version) = self.store.list(&target.resource, target.namespace.as_deref());
                let items: Vec<Value> = items.into_iter().filter(|item| selector.selects(item)).map(show).collect();
                let kind = if only_metadata {
                    "PartialObjectMetadata"
                } else {
                    discovery::kind(&target.resource).unwrap_or_default()
                };
                let api = if only_metadata { "meta.k8s.io/v1" } else { "v1" };
                let metadata = json!({"resourceVersion": version.to_string()});
                json!({"kind": format!("{kind}List"), "apiVersion": api, "metadata": metadata, "items": items})
            }
            ("get", Some(name), _) => show(self.store.get(&target.key(name))?),
            ("create", None, _) => show(self.create(&target, content()?)?),
            ("update", Some(name), _) => {
                let new = content()?;
                show(self.change(&target.key(name), |object| *object = new)?)
            }
            ("patch", Some(name), _) => {
                // This server does not support patches that name entries of lists.
                let kind = header(header::CONTENT_TYPE).unwrap_or_default();
                if !kind.contains("merge-patch+json") {
                    return Err(Refusal::new(415, "UnsupportedMediaType", format!("no patches of type {kind}")));
                }
                let patch = content()?;
                show(self.change(&target.key(name), |object| merge(object, &patch))?)
            }
            ("delete", Some(name), _) => {
                let options = content()?;
                let wanted = |field: &str| options["preconditions"][field].as_str().map(str::to_owned);
                let grace = options["gracePeriodSeconds"].as_u64();
                let grace = grace.or_else(|| query.get("gracePeriodSeconds")?.parse().ok());
                let deletion = Deletion { uid: wanted("uid"), version: wanted("resourceVersion"), grace };
                show(self.store.delete(&target.key(name), &deletion)?)
            }
            _ => return Err(Refusal::new(405, "MethodNotAllowed", format!("{method} is not supported"))),
        };
        Ok(Json(answer).into_response())
    }

    /// Counts a write. Once the permitted writes are used up, this never returns, so the request has no effect and no
    /// answer.
    async fn count_write(&self) {
        if self.writes.load(Ordering::Relaxed) >= 0 && self.writes.fetch_sub(1, Ordering::Relaxed) <= 0 {
            self.writes.store(0, Ordering::Relaxed);
            self.is_silent.store(true, Ordering::Relaxed);
            std::future::pending::<()>().await;
        }
    }

    fn create(&self, target: &Target, mut object: Value) -> Result<Value, Refusal> {
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = refusals.iter().position(|(resource, _)| *resource == target.resource) {
            return Err(refusals.remove(at).1);
        }
        drop(refusals);
        object["kind"] = discovery::kind(&target.resource).into();
        object["apiVersion"] = "v1".into();
        let namespace = target.namespace.as_deref().unwrap_or_default();
        if !namespace.is_empty() {
            self.store.get(&("namespaces".to_owned(), String::new(), namespace.to_owned()))?;
        }
        let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let key = target.key(&name);
        admission::check_quotas(&self.store, &target.resource, namespace, &name)?;
        admission::admit(&target.resource, &object)?;
        match &*target.resource {
            "pods" => object["status"] = json!({"phase": "Pending"}),
            "secrets" => encode_texts(&mut object),
            _ => {}
        }
        self.store.create(&key, object)
    }

    fn change(&self, key: &Key, change: impl FnOnce(&mut Value)) -> Result<Value, Refusal> {
        self.store.update(key, |object| {
            let before = object.clone();
            change(object);
            let was = &before["metadata"];
            let differs =
                |field: &str| object["metadata"][field].is_string() && object["metadata"][field] != was[field];
            if differs("uid") {
                let why = format!("metadata.uid: Invalid value: {}: field is immutable", object["metadata"]["uid"]);
                return Err(Refusal::invalid(discovery::kind(&key.0).unwrap_or_default(), &key.2, &why));
            }
            if differs("resourceVersion") {
                let why = "the object has been modified; please apply your changes to the latest version and try again";
                return Err(Refusal::conflict(&key.0, &key.2, why));
            }
            if key.0 == "pods" {
                admission::admit_change(&before, object)?;
                object["status"] = before["status"].clone();
            }
            encode_texts(object);
            Ok(())
        })
    }

    /// Evicts a Pod, as when its machine is drained.
    fn evict(&self, key: &Key) -> Result<Value, Refusal> {
        self.store.update(key, |pod| {
            let condition = json!({
                "type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI",
                "message": "Eviction API: evicting",
            });
            match pod["status"]["conditions"].as_array_mut() {
                Some(conditions) => conditions.push(condition),
                None => pod["status"]["conditions"] = json!([condition]),
            }
            Ok(())
        })?;
        self.store.delete(key, &Deletion::default())?;
        Ok(json!({"kind": "Status", "apiVersion": "v1", "status": "Success", "code": 201}))
    }
}

/// Clients may write secrets as text. They are always read as base64.
fn encode_texts(object: &mut Value) {
    let Some(texts) = object.as_object_mut().and_then(|object| object.remove("stringData")) else { return };
    for (name, text) in texts.as_object().into_iter().flatten() {
        let bytes = k8s_openapi::ByteString(text.as_str().unwrap_or_default().as_bytes().to_vec());
        object["data"][name] = serde_json::to_value(bytes).unwrap_or_default();
    }
}

fn metadata_of(object: &Value) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object["metadata"]})
}

/// Merges a JSON patch (RFC 7396).
fn merge(object: &mut Value, patch: &Value) {
    let Some(patch) = patch.as_object() else {
        *object = patch.clone();
        return;
    };
    if !object.is_object() {
        *object = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            object.as_object_mut().map(|object| object.remove(key));
        } else {
            merge(&mut object[key], value);
        }
    }
}
