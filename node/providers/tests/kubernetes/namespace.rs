//! A namespace for one test, in the cluster of `cluster-tests/system/providers/kubernetes.sh`.

use std::{
    env, fs,
    io::Write as _,
    process::{Command, Stdio},
};

use hodei_providers::{
    Credential, Owner, Size, WorkerSpec,
    kubernetes::{Access, Kubernetes, Settings, Template},
};
use serde_json::{Value, json};

use crate::conformance::{Bench, Provider, until};

/// The service account that has exactly the rights in the manual.
const ACCOUNT: &str = "hodei";

pub struct Namespace {
    name: &'static str,
    pub provider: Kubernetes,
    neighbour: Kubernetes,
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set: run cluster-tests/system/providers/kubernetes.sh"))
}

/// Runs `kubectl` as an administrator. The arguments are separated by spaces.
fn kubectl(namespace: &str, arguments: &str, input: &str) -> String {
    let mut command = Command::new("kubectl");
    command.env("KUBECONFIG", variable("KUBECONFIG_FOR_TESTS")).args(["-n", namespace]).args(arguments.split(' '));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("kubectl runs");
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "kubectl {arguments}");
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

fn settings(namespace: &str, token: &str, owner: &str) -> Settings {
    let mut config: Value =
        serde_json::from_str(&kubectl(namespace, "config view --raw --minify -o json", "")).unwrap();
    config["users"][0]["user"] = json!({"token": token});
    Settings {
        owner: Owner { cluster: owner.to_owned(), provider: "cloud".to_owned() },
        access: Access::Kubeconfig { text: config.to_string().into(), context: None },
        namespace: Some(namespace.to_owned()),
        agent_image: "stand-in-agent:test".to_owned(),
        template: Template::default(),
        restricted: false,
        node_wait: None,
    }
}

/// The Role in the manual.
fn role() -> String {
    let manual = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/workers/kubernetes.md")).unwrap();
    let blocks = manual.split("```yaml\n").skip(1).filter_map(|block| block.split("```").next());
    blocks.into_iter().find(|block| block.contains("kind: Role")).expect("the manual has a Role").to_owned()
}

impl Namespace {
    pub async fn create(name: &'static str) -> Self {
        let run = |arguments: &str| kubectl(name, arguments, "");
        run(&format!("create namespace {name}"));
        kubectl(name, "create -f -", &role().replace("namespace: jobs", &format!("namespace: {name}")));
        run(&format!("create serviceaccount {ACCOUNT}"));
        run(&format!("create rolebinding hodei --role hodei --serviceaccount {name}:{ACCOUNT}"));
        // No Pod is admitted before a controller has created this account.
        until("the default account", || async {
            run("get serviceaccounts -o name").contains("/default").then_some(())
        })
        .await;
        let token = run(&format!("create token {ACCOUNT}"));
        let [provider, neighbour] = ["c1", "c2"].map(|owner| Kubernetes::new(settings(name, &token, owner)));
        Self { name, provider, neighbour }
    }

    pub fn kubectl(&self, arguments: &str) -> String {
        kubectl(self.name, arguments, "")
    }

    /// Runs `kubectl create` with this object as its input.
    pub fn put(&self, arguments: &str, object: &Value) {
        kubectl(self.name, &format!("create {arguments}"), &object.to_string());
    }

    pub fn provider_with(&self, change: impl FnOnce(&mut Settings)) -> Kubernetes {
        let mut settings = settings(self.name, &self.kubectl(&format!("create token {ACCOUNT}")), "c1");
        change(&mut settings);
        Kubernetes::new(settings)
    }

    pub fn provider_as(&self, token: &str) -> Kubernetes {
        Kubernetes::new(settings(self.name, token, "c1"))
    }
}

impl Drop for Namespace {
    /// The Pods of a failed test must not take the capacity that the next one needs.
    fn drop(&mut self) {
        self.kubectl("delete pods --all --now");
    }
}

impl Bench for Namespace {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        &self.neighbour
    }

    fn image(&self) -> String {
        "busybox:test".to_owned()
    }

    fn private(&self) -> (String, Credential) {
        let login = variable("LOGIN_FOR_TESTS");
        let (user, password) = login.split_once(':').unwrap();
        (variable("PRIVATE_IMAGE_FOR_TESTS"), Credential { user: user.to_owned(), password: password.into() })
    }

    /// Five workers fit on a machine with two cores.
    fn complete(&self, spec: WorkerSpec) -> WorkerSpec {
        WorkerSpec { min_size: Size { cpu_millis: 200, ..spec.min_size }, ..spec }
    }

    fn things(&self) -> usize {
        self.kubectl("get pods,secrets -l hodei.worker=true -o name").lines().count()
    }
}
