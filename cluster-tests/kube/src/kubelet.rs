//! Runs the Pods of the cluster's only machine, each in a task of its own.
//!
//! A Pod's containers stay until the Pod is deleted, so that their logs can be read. A Pod ends early if it is deleted,
//! or when its `activeDeadlineSeconds` have passed. In both cases its containers get their grace period.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{
    api::Server,
    runtime::{Container, expand, uid},
    scheduler::MACHINE,
    store::{Deletion, Key, now},
};

/// How long the engine may take to end containers after their grace period.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Real kubelets poll their containers, so they report the start of a container late.
const REPORT_DELAY: Duration = Duration::from_millis(50);
/// The pause before the next try to pull an image.
const PULL_BACKOFF: Duration = Duration::from_secs(2);

/// Starts a worker for each new Pod of this machine.
pub(crate) async fn run(server: Arc<Server>) {
    let mut changes = server.store.subscribe();
    let (mut known, mut tasks) = (BTreeSet::new(), JoinSet::new());
    loop {
        changes.borrow_and_update();
        let (pods, _) = server.store.list("pods", None);
        for pod in pods.into_iter().filter(|pod| pod["spec"]["nodeName"] == MACHINE) {
            if known.insert(uid(&pod).to_owned()) {
                tasks.spawn(Worker::new(server.clone(), pod).run());
            }
        }
        while tasks.try_join_next().is_some() {}
        if changes.changed().await.is_err() {
            return;
        }
    }
}

struct Worker {
    server: Arc<Server>,
    pod: Value,
    key: Key,
    begun: Instant,
    /// Why the Pod was ended early.
    reason: Mutex<Option<&'static str>>,
    /// Whether the Pod has to end. Then no further container is started.
    ending: watch::Sender<bool>,
    /// Signalled when a container was not started because the Pod has to end.
    abandoned: Notify,
}

impl Worker {
    fn new(server: Arc<Server>, pod: Value) -> Self {
        let text = |field: &str| pod["metadata"][field].as_str().unwrap_or_default().to_owned();
        let key = ("pods".to_owned(), text("namespace"), text("name"));
        Self {
            server,
            pod,
            key,
            begun: Instant::now(),
            reason: Mutex::default(),
            ending: watch::Sender::new(false),
            abandoned: Notify::new(),
        }
    }

    async fn run(self) {
        let runtime = &self.server.runtime;
        {
            let mut containers = pin!(self.containers());
            tokio::select! {
                () = &mut containers => {}
                grace = self.told_to_end() => {
                    self.ending.send_replace(true);
                    let ended = async {
                        tokio::select! {
                            () = containers => {}
                            () = self.abandoned.notified() => self.end("Failed", ""),
                        }
                    };
                    // A container that starts in the meantime is not among those that are stopped.
                    let longest = Duration::from_secs(grace) + STOP_TIMEOUT;
                    let _ = timeout(longest, async { tokio::join!(runtime.stop(&self.pod, grace), ended) }).await;
                }
            }
        }
        self.until(|pod| pod.is_none_or(|pod| pod["metadata"]["deletionTimestamp"].is_string()).then_some(())).await;
        runtime.remove(&self.pod).await;
        let uid = Some(uid(&self.pod).to_owned());
        let _ = self.server.store.delete(&self.key, &Deletion { uid, version: None, grace: Some(0) });
    }

    /// The Pod's current object, unless it is gone.
    fn now(&self) -> Option<Value> {
        self.server.store.get(&self.key).ok().filter(|pod| uid(pod) == uid(&self.pod))
    }

    async fn until<T>(&self, look: impl Fn(Option<&Value>) -> Option<T>) -> T {
        let mut changes = self.server.store.subscribe();
        loop {
            changes.borrow_and_update();
            if let Some(found) = look(self.now().as_ref()) {
                return found;
            }
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the Pod has to end. Returns the grace period.
    async fn told_to_end(&self) -> u64 {
        let deleted = self.until(|pod| match pod {
            None => Some(0),
            Some(pod) if pod["metadata"]["deletionTimestamp"].is_null() => None,
            Some(pod) => pod["metadata"]["deletionGracePeriodSeconds"].as_u64(),
        });
        let late = async {
            let seconds = self.until(|pod| pod?["spec"]["activeDeadlineSeconds"].as_u64()).await;
            tokio::time::sleep_until(self.begun + Duration::from_secs(seconds)).await;
            *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = Some("DeadlineExceeded");
            self.pod["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap_or(30)
        };
        tokio::select! {
            grace = deleted => grace,
            grace = late => grace,
        }
    }

    /// Waits for the Secrets that containers mount. If one is missing, only an event reports it.
    async fn mount(&self) {
        let containers = self.specs("containers");
        let mounts = containers.iter().flat_map(|spec| spec["volumeMounts"].as_array().into_iter().flatten());
        let mounted: Vec<_> = mounts.map(|mount| &mount["name"]).collect();
        let volumes = self.pod["spec"]["volumes"].as_array().into_iter().flatten();
        for volume in volumes.filter(|volume| mounted.contains(&&volume["name"])) {
            let Some(name) = volume["secret"]["secretName"].as_str() else { continue };
            while self.server.store.get(&("secrets".to_owned(), self.key.1.clone(), name.to_owned())).is_err() {
                let why =
                    format!("MountVolume.SetUp failed for volume {} : secret \"{name}\" not found", volume["name"]);
                self.tell("Warning", "FailedMount", &why);
                self.pause().await;
            }
        }
    }

    async fn containers(&self) {
        self.change(|pod| {
            for list in ["initContainerStatuses", "containerStatuses"] {
                pod["status"][list] = self.initial(list);
            }
        });
        self.mount().await;
        if let Err(error) = self.server.runtime.make_volumes(&self.pod) {
            return self.end("Failed", &error.to_string());
        }
        for (at, spec) in self.specs("initContainers").iter().enumerate() {
            let Some(id) = self.start("initContainerStatuses", at, spec).await else { return };
            if self.wait("initContainerStatuses", at, spec, &id).await != 0 {
                return self.end("Failed", "");
            }
        }
        let specs = self.specs("containers");
        let run = specs.iter().enumerate().map(|(at, spec)| async move {
            match self.start("containerStatuses", at, spec).await {
                Some(id) => self.wait("containerStatuses", at, spec, &id).await,
                None => 128,
            }
        });
        let codes = futures::future::join_all(run).await;
        self.end(if codes.iter().all(|code| *code == 0) { "Succeeded" } else { "Failed" }, "");
    }

    fn specs(&self, list: &str) -> Vec<Value> {
        self.pod["spec"][list].as_array().cloned().unwrap_or_default()
    }

    /// Starts a container and returns its id; `None` if the container can never start.
    async fn start(&self, list: &str, at: usize, spec: &Value) -> Option<String> {
        let runtime = &self.server.runtime;
        self.pull(list, at, spec).await;
        self.go_on().await;
        let variables = loop {
            match self.variables(spec) {
                Ok(variables) => break variables,
                Err(missing) => self.waits(list, at, spec, "CreateContainerConfigError", &missing).await,
            }
        };
        let container = Container { pod: &self.pod, spec, variables };
        let id = loop {
            match runtime.create(&container).await {
                Ok(id) => break id,
                Err(error) => self.waits(list, at, spec, "CreateContainerError", &error).await,
            }
        };
        self.go_on().await;
        if let Err(error) = runtime.docker(&["start".to_owned(), id.clone()], None).await {
            let end = json!({"exitCode": 128, "reason": "StartError", "message": error, "finishedAt": now()});
            self.report(list, at, spec, &json!({"terminated": end}), Some(&id));
            return None;
        }
        Some(id)
    }

    async fn pull(&self, list: &str, at: usize, spec: &Value) {
        let image = spec["image"].as_str().unwrap_or_default();
        let policy = spec["imagePullPolicy"].as_str().unwrap_or("IfNotPresent");
        if image.split([':', '@']).next().is_some_and(|name| name.chars().any(char::is_uppercase)) {
            loop {
                let why = format!("Failed to apply default image tag \"{image}\": couldn't parse image name");
                self.waits(list, at, spec, "InvalidImageName", &why).await;
            }
        }
        let mut is_first = true;
        while policy == "Always" || !self.server.runtime.has_image(image).await {
            if policy == "Never" {
                let why = format!("Container image \"{image}\" is not present with pull policy of Never");
                self.waits(list, at, spec, "ErrImageNeverPull", &why).await;
                continue;
            }
            self.tell("Normal", "Pulling", &format!("Pulling image \"{image}\""));
            if let Err(error) = self.server.runtime.pull(&self.pod, image, self.passwords()).await {
                self.tell("Warning", "Failed", &format!("Failed to pull image \"{image}\": {error}"));
                // The status comes late. The one with the reason, `ErrImagePull`, may be replaced before anybody sees
                // it.
                if is_first {
                    self.pause().await;
                } else {
                    let why = format!("Back-off pulling image \"{image}\"");
                    self.waits(list, at, spec, "ImagePullBackOff", &why).await;
                }
                is_first = false;
                continue;
            }
            self.tell("Normal", "Pulled", &format!("Successfully pulled image \"{image}\""));
            return;
        }
    }

    fn passwords(&self) -> Option<Value> {
        let name = self.pod["spec"]["imagePullSecrets"][0]["name"].as_str()?;
        serde_json::from_str(&self.secret(name, ".dockerconfigjson").ok()?).ok()
    }

    fn secret(&self, name: &str, key: &str) -> Result<String, String> {
        let secret = self.server.store.get(&("secrets".to_owned(), self.key.1.clone(), name.to_owned()));
        let secret = secret.map_err(|_| format!("secret \"{name}\" not found"))?;
        let bytes: Result<k8s_openapi::ByteString, _> = serde_json::from_value(secret["data"][key].clone());
        let bytes = bytes.map_err(|_| format!("couldn't find key {key} in Secret {}/{name}", self.key.1))?;
        Ok(String::from_utf8_lossy(&bytes.0).into_owned())
    }

    fn variables(&self, spec: &Value) -> Result<BTreeMap<String, String>, String> {
        let mut variables = BTreeMap::new();
        for variable in spec["env"].as_array().into_iter().flatten() {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let from = &variable["valueFrom"]["secretKeyRef"];
            let value = match from["name"].as_str() {
                Some(name) => self.secret(name, &text(&from["key"]))?,
                None => expand(&text(&variable["value"]), &variables),
            };
            variables.insert(text(&variable["name"]), value);
        }
        Ok(variables)
    }

    /// Reports that a container runs, unless it ends at once. Then waits for its end and returns its exit code.
    async fn wait(&self, list: &str, at: usize, spec: &Value, id: &str) -> i64 {
        let mut ended = pin!(self.server.runtime.wait(id));
        let state = match timeout(REPORT_DELAY, &mut ended).await {
            Ok(state) => state,
            Err(_) => {
                self.report(list, at, spec, &json!({"running": {"startedAt": now()}}), Some(id));
                ended.await
            }
        };
        let code = state["ExitCode"].as_i64().unwrap_or(137);
        let reason = match code {
            _ if state["OOMKilled"] == true => "OOMKilled",
            0 => "Completed",
            _ => "Error",
        };
        let mut end = json!({"exitCode": code, "reason": reason, "finishedAt": now()});
        if code != 0 && spec["terminationMessagePolicy"] == "FallbackToLogsOnError" {
            end["message"] = self.server.runtime.last_words(id, "80").await.unwrap_or_default().into();
        }
        self.report(list, at, spec, &json!({"terminated": end}), Some(id));
        code
    }

    /// Reports why a container cannot start yet.
    async fn waits(&self, list: &str, at: usize, spec: &Value, reason: &str, message: &str) {
        self.report(list, at, spec, &json!({"waiting": {"reason": reason, "message": message}}), None);
        self.pause().await;
    }

    async fn pause(&self) {
        let _ = timeout(PULL_BACKOFF, self.ending.subscribe().wait_for(|ending| *ending)).await;
        self.go_on().await;
    }

    /// Never returns once the Pod has to end.
    async fn go_on(&self) {
        if *self.ending.borrow() {
            self.abandoned.notify_one();
            std::future::pending::<()>().await;
        }
    }

    fn report(&self, list: &str, at: usize, spec: &Value, state: &Value, id: Option<&str>) {
        self.change(|pod| {
            let is_main = list == "containerStatuses";
            if is_main && state["running"].is_object() {
                pod["status"]["phase"] = "Running".into();
            }
            let mut status = json!({
                "name": spec["name"], "image": spec["image"], "imageID": "", "restartCount": 0, "ready": false, "state": state,
            });
            if let Some(id) = id {
                status["containerID"] = format!("docker://{id}").into();
            }
            let statuses = &mut pod["status"][list];
            if statuses.is_null() {
                *statuses = self.initial(list);
            }
            statuses[at] = status;
        });
    }

    /// The first status of each container of a list.
    fn initial(&self, list: &str) -> Value {
        let specs = self.specs(if list == "containerStatuses" { "containers" } else { "initContainers" });
        let status = |spec: &Value| {
            let state = json!({"waiting": {"reason": "PodInitializing"}});
            json!({"name": spec["name"], "image": spec["image"], "imageID": "", "restartCount": 0, "ready": false,
                   "state": state})
        };
        specs.iter().map(status).collect()
    }

    fn end(&self, phase: &str, message: &str) {
        let reason = *self.reason.lock().unwrap_or_else(PoisonError::into_inner);
        self.change(|pod| {
            pod["status"]["phase"] = if reason.is_some() { "Failed" } else { phase }.into();
            for (field, value) in [("reason", reason.unwrap_or_default()), ("message", message)] {
                if !value.is_empty() {
                    pod["status"][field] = value.into();
                }
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut Value)) {
        // A Pod that was deleted by force has no status.
        let _ = self.server.store.update(&self.key, |pod| {
            if uid(pod) == uid(&self.pod) {
                change(pod);
            }
            Ok(())
        });
    }

    fn tell(&self, kind: &str, reason: &str, message: &str) {
        let name = format!("{}.{}", self.key.2, uuid::Uuid::new_v4().simple());
        let about = json!({"kind": "Pod", "namespace": self.key.1, "name": self.key.2, "uid": uid(&self.pod)});
        let event = json!({
            "kind": "Event", "apiVersion": "v1", "metadata": {"name": name}, "involvedObject": about,
            "type": kind, "reason": reason, "message": message, "firstTimestamp": now(), "lastTimestamp": now(),
        });
        let _ = self.server.store.create(&("events".to_owned(), self.key.1.clone(), name), event);
    }
}
