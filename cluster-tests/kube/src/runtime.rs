//! Runs the containers of Pods on a Docker engine, through the `docker` command.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
};

use serde_json::{Value, json};
use tokio::process::Command;

use crate::refusal::Refusal;

/// The label with the UID of a container's Pod.
const POD: &str = "hodei.kube.pod";

/// An engine, and a directory for the volumes of Pods.
pub(crate) struct Runtime {
    pub(crate) socket: PathBuf,
    pub(crate) dir: PathBuf,
}

/// What is needed to start a container of a Pod.
pub(crate) struct Container<'a> {
    pub(crate) pod: &'a Value,
    pub(crate) spec: &'a Value,
    /// The values of its variables.
    pub(crate) variables: BTreeMap<String, String>,
}

impl Runtime {
    /// Runs a `docker` command and returns its output. An error contains the last line of standard error.
    pub(crate) async fn docker(&self, args: &[String], config: Option<&Path>) -> Result<String, String> {
        let mut command = Command::new("docker");
        command.env("DOCKER_HOST", format!("unix://{}", self.socket.display()));
        command.env("DOCKER_CONFIG", config.unwrap_or(&self.dir)).env_remove("DOCKER_CONTEXT");
        let output = command.args(args).stdin(Stdio::null()).kill_on_drop(true).output().await;
        let output = output.map_err(|error| error.to_string())?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned());
        }
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }

    pub(crate) fn dir_of(&self, pod: &Value) -> PathBuf {
        self.dir.join(uid(pod))
    }

    /// Creates a directory for each `emptyDir`. Every user may write to it.
    pub(crate) fn make_volumes(&self, pod: &Value) -> io::Result<()> {
        for volume in pod["spec"]["volumes"].as_array().into_iter().flatten() {
            let dir = self.dir_of(pod).join(volume["name"].as_str().unwrap_or_default());
            fs::create_dir_all(&dir)?;
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o777))?;
        }
        Ok(())
    }

    pub(crate) async fn has_image(&self, image: &str) -> bool {
        self.docker(&texts(&["image", "inspect", image]), None).await.is_ok()
    }

    /// Pulls an image with the passwords of a Secret of the type `kubernetes.io/dockerconfigjson`.
    pub(crate) async fn pull(&self, pod: &Value, image: &str, passwords: Option<Value>) -> Result<(), String> {
        let config = self.dir_of(pod).join("docker-config");
        let mut accounts = passwords.unwrap_or_else(|| json!({"auths": {}}));
        for account in accounts["auths"].as_object_mut().into_iter().flat_map(|accounts| accounts.values_mut()) {
            let part = |name: &str| account[name].as_str().unwrap_or_default().to_owned();
            let text = format!("{}:{}", part("username"), part("password"));
            let encoded = serde_json::to_value(k8s_openapi::ByteString(text.into_bytes())).unwrap_or_default();
            *account = json!({"auth": encoded});
        }
        let written =
            fs::create_dir_all(&config).and_then(|()| fs::write(config.join("config.json"), accounts.to_string()));
        written.map_err(|error| error.to_string())?;
        self.docker(&texts(&["pull", "--quiet", image]), Some(&config)).await.map(drop)
    }

    /// Creates a container and returns its id.
    pub(crate) async fn create(&self, container: &Container<'_>) -> Result<String, String> {
        let Container { pod, spec, variables } = container;
        let mut args = texts(&["create", "--label", &format!("{POD}={}", uid(pod)), "--stop-signal", "TERM"]);
        let mut add = |name: &str, value: String| args.extend([name.to_owned(), value]);
        for (name, value) in variables {
            add("--env", format!("{name}={value}"));
        }
        for mount in spec["volumeMounts"].as_array().into_iter().flatten() {
            let from = self.dir_of(pod).join(mount["name"].as_str().unwrap_or_default());
            let access = if mount["readOnly"] == true { ":ro" } else { "" };
            add("--volume", format!("{}:{}{access}", from.display(), mount["mountPath"].as_str().unwrap_or_default()));
        }
        if let Some(memory) = quantity(&spec["resources"]["limits"]["memory"]) {
            add("--memory", memory.to_string());
            add("--memory-swap", memory.to_string());
        }
        if let Some(cpu) = millis(&spec["resources"]["limits"]["cpu"]) {
            add("--cpus", format!("{}.{:03}", cpu / 1_000, cpu % 1_000));
        }
        let rights = &spec["securityContext"];
        for (list, option) in [("drop", "--cap-drop"), ("add", "--cap-add")] {
            for capability in rights["capabilities"][list].as_array().into_iter().flatten() {
                add(option, capability.as_str().unwrap_or_default().to_owned());
            }
        }
        if rights["allowPrivilegeEscalation"] == false {
            add("--security-opt", "no-new-privileges".to_owned());
        }
        if let Some(user) = rights["runAsUser"].as_u64() {
            add("--user", user.to_string());
        }
        let words = |list: &str| {
            let words = spec[list].as_array().into_iter().flatten().filter_map(Value::as_str);
            words.map(|word| expand(word, variables)).collect::<Vec<_>>()
        };
        let mut command = words("command").into_iter();
        if let Some(program) = command.next() {
            add("--entrypoint", program);
        }
        args.push(spec["image"].as_str().unwrap_or_default().to_owned());
        args.extend(command.chain(words("args")));
        self.docker(&args, None).await
    }

    /// Waits until a container has ended, and returns its state as the engine has it.
    pub(crate) async fn wait(&self, id: &str) -> Value {
        // The exit code is part of the state, too.
        let _ = self.docker(&texts(&["wait", id]), None).await;
        let state = self.docker(&texts(&["inspect", "--format", "{{json .State}}", id]), None).await;
        serde_json::from_str(&state.unwrap_or_default()).unwrap_or_default()
    }

    /// The last lines that a container has printed.
    pub(crate) async fn last_words(&self, id: &str, lines: &str) -> Result<String, String> {
        // With one pipe for both streams, their lines stay in order.
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec docker logs --tail "$2" "$1" 2>&1"#, "logs", id, lines]);
        command.env("DOCKER_HOST", format!("unix://{}", self.socket.display())).env("DOCKER_CONFIG", &self.dir);
        let output =
            command.stdin(Stdio::null()).kill_on_drop(true).output().await.map_err(|error| error.to_string())?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    async fn all_of(&self, pod: &Value) -> Vec<String> {
        let of = format!("label={POD}={}", uid(pod));
        let found = self.docker(&texts(&["ps", "--all", "--quiet", "--filter", &of]), None).await;
        found.unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub(crate) async fn stop(&self, pod: &Value, grace: u64) {
        let all = self.all_of(pod).await;
        if !all.is_empty() {
            let args = texts(&["stop", "-t", &grace.to_string()]).into_iter().chain(all.iter().cloned());
            let _ = self.docker(&args.collect::<Vec<_>>(), None).await;
        }
    }

    pub(crate) async fn remove(&self, pod: &Value) {
        let all = self.all_of(pod).await;
        if !all.is_empty() {
            let args = texts(&["rm", "--force", "--volumes"]).into_iter().chain(all);
            let _ = self.docker(&args.collect::<Vec<_>>(), None).await;
        }
        let _ = fs::remove_dir_all(self.dir_of(pod));
    }

    /// The answer to a request for the log of a container.
    pub(crate) async fn log(&self, pod: &Value, query: &BTreeMap<String, String>) -> Result<String, Refusal> {
        let statuses = ["containerStatuses", "initContainerStatuses"];
        let mut statuses = statuses.iter().flat_map(|list| pod["status"][*list].as_array().into_iter().flatten());
        let wanted = query.get("container");
        let status = statuses.find(|status| wanted.is_none_or(|wanted| status["name"] == wanted.as_str()));
        let id = status.and_then(|status| status["containerID"].as_str()?.strip_prefix("docker://"));
        let bad = |message: String| Refusal::new(400, "BadRequest", message);
        let id = id.ok_or_else(|| bad("container is waiting to start: ContainerCreating".to_owned()))?;
        self.last_words(id, query.get("tailLines").map_or("all", String::as_str)).await.map_err(bad)
    }
}

pub(crate) fn uid(object: &Value) -> &str {
    object["metadata"]["uid"].as_str().unwrap_or_default()
}

fn texts(args: &[&str]) -> Vec<String> {
    args.iter().map(|arg| (*arg).to_owned()).collect()
}

/// A number of bytes, as in `64`, `1Gi` or `500M`.
pub(crate) fn quantity(value: &Value) -> Option<u64> {
    const UNITS: [(&str, u64); 6] =
        [("Ki", 1 << 10), ("Mi", 1 << 20), ("Gi", 1 << 30), ("k", 1_000), ("M", 1_000_000), ("G", 1_000_000_000)];
    let text = value.as_str()?;
    let unit = UNITS.iter().find_map(|(unit, size)| Some((text.strip_suffix(unit)?, *size)));
    let (number, size) = unit.unwrap_or((text, 1));
    number.parse::<u64>().ok().map(|number| number * size)
}

/// Thousandths of cores, as in `500m` or `2`.
pub(crate) fn millis(value: &Value) -> Option<u64> {
    let text = value.as_str()?;
    match text.strip_suffix('m') {
        Some(millis) => millis.parse().ok(),
        None => text.parse::<u64>().ok().map(|cores| cores * 1_000),
    }
}

/// Replaces `$(NAME)` by the variable's value, and `$$` by a dollar sign. An unknown variable stays as it is.
pub(crate) fn expand(text: &str, variables: &BTreeMap<String, String>) -> String {
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        rest = after;
        if let Some(after) = after.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if let Some((name, after)) = after.strip_prefix('(').and_then(|after| after.split_once(')')) {
            expanded.push_str(&variables.get(name).cloned().unwrap_or_else(|| format!("$({name})")));
            rest = after;
        } else {
            expanded.push('$');
        }
    }
    expanded + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_replaced_as_in_kubernetes() {
        let variables = BTreeMap::from([("A".to_owned(), "a".to_owned())]);
        for (text, expanded) in
            [("$(A)$(B)", "a$(B)"), ("$$(A)", "$(A)"), ("$A $", "$A $"), ("$$$$", "$$"), ("x$$y", "x$y")]
        {
            assert_eq!(expand(text, &variables), expanded);
        }
    }

    #[test]
    fn quantities_have_units() {
        assert_eq!(quantity(&json!("64Mi")), Some(64 << 20));
        assert_eq!((millis(&json!("500m")), millis(&json!("2"))), (Some(500), Some(2_000)));
    }
}
