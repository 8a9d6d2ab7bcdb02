//! The clusters for the tests of the provider `kubernetes`.

use std::{env, fs, process::Command, time::Duration};

use hodei_engine::{BUSYBOX, Engine, Registry};
use hodei_kube::Cluster;
use hodei_providers::{
    Credential, Owner,
    kubernetes::{Access, Kubernetes, Settings, Template},
};

use crate::conformance::{AGENT, Bench, Provider};

/// The token of a user who has exactly the rights in the manual.
pub const ROLE_TOKEN: &str = "hodei";
/// For the suite on a real cluster: the path of a kubeconfig.
const REAL: &str = "KUBECONFIG_FOR_TESTS";
/// What a real cluster can pull.
const PUBLIC: &str = "busybox:stable";

/// The small cluster, on an engine.
pub struct Machine {
    pub provider: Kubernetes,
    neighbour: Kubernetes,
    pub registry: Option<Registry>,
    // It ends before the engine.
    pub cluster: Option<Cluster>,
    pub engine: Engine,
}

pub fn provider(settings: Settings) -> Kubernetes {
    Kubernetes::new(settings)
}

/// Settings for the small cluster.
pub fn settings(cluster: &Cluster, token: &str, owner: &str) -> Settings {
    settings_for(cluster.kubeconfig(token), BUSYBOX, owner)
}

/// The init container writes the stand-in for the agent, so no image needs to have it.
fn settings_for(kubeconfig: String, image: &str, owner: &str) -> Settings {
    let to = "/.hodei-agent/hodei-agent";
    let write = format!("printf '%s' '{AGENT}' > {to} && busybox chmod 755 {to}");
    let template = serde_json::json!({"spec": {"containers": [], "initContainers": [
        {"name": "hodei-agent", "command": ["sh", "-c", write]},
    ]}});
    Settings {
        owner: Owner { cluster: owner.to_owned(), provider: "cloud".to_owned() },
        access: Access::Kubeconfig { text: kubeconfig.into(), context: None },
        namespace: None,
        agent_image: image.to_owned(),
        template: Template::read(&template.to_string()).expect("it is a template"),
        restricted: false,
        node_wait: None,
    }
}

/// The Role in the manual.
fn role() -> String {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/kubernetes.md");
    let manual = fs::read_to_string(manual).expect("the manual is there");
    let blocks = manual.split("```yaml\n").skip(1).filter_map(|block| block.split("```").next());
    blocks.into_iter().find(|block| block.contains("kind: Role")).expect("the manual has a Role").to_owned()
}

impl Machine {
    pub fn start() -> Self {
        let engine = Engine::start();
        let socket = engine.socket();
        let cluster = Cluster::start(&socket, socket.parent().expect("it has a directory"));
        cluster.add_user(ROLE_TOKEN, &role());
        let [one, other] = ["c1", "c2"].map(|owner| provider(settings(&cluster, ROLE_TOKEN, owner)));
        Self { provider: one, neighbour: other, registry: None, cluster: Some(cluster), engine }
    }

    pub fn cluster(&self) -> &Cluster {
        self.cluster.as_ref().expect("the cluster runs")
    }

    /// Makes an image as the manual says, with the stand-in for the agent.
    pub fn make_agent_image(&self, name: &str) {
        let script =
            "busybox ln -s busybox /bin/cp; printf '%s' \"$AGENT\" > /hodei-agent; busybox chmod 755 /hodei-agent";
        let agent = format!("AGENT={AGENT}");
        self.engine.docker(&["run", "--name", "agent", "--env", &agent, BUSYBOX, "sh", "-c", script]);
        self.engine.docker(&["commit", "agent", name]);
        self.engine.docker(&["rm", "agent"]);
    }
}

impl Bench for Machine {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        &self.neighbour
    }

    fn image(&self) -> String {
        BUSYBOX.to_owned()
    }

    fn private(&self) -> (String, Credential) {
        let registry = self.registry.as_ref().expect("this test has a registry");
        let (user, password) = registry.credential();
        (registry.name(BUSYBOX), Credential { user: user.to_owned(), password: password.into() })
    }

    fn things(&self) -> usize {
        let things = self.cluster().kubectl(&["get", "pods,secrets", "-l", "hodei.worker=true", "-o", "name"]);
        things.expect("kubectl works").lines().count()
    }
}

/// A cluster of the user's, in the namespace of its kubeconfig.
pub struct Real {
    kubeconfig: String,
    provider: Kubernetes,
    neighbour: Kubernetes,
}

impl Real {
    pub fn from_environment() -> Option<Self> {
        let kubeconfig = env::var(REAL).ok().filter(|path| !path.is_empty())?;
        let text = fs::read_to_string(&kubeconfig).expect("the kubeconfig can be read");
        let [one, other] = ["hodei-tests-1", "hodei-tests-2"].map(|owner| {
            let mut settings = settings_for(text.clone(), PUBLIC, owner);
            settings.node_wait = Some(Duration::from_secs(240));
            provider(settings)
        });
        Some(Self { kubeconfig, provider: one, neighbour: other })
    }
}

impl Bench for Real {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        &self.neighbour
    }

    fn image(&self) -> String {
        PUBLIC.to_owned()
    }

    fn private(&self) -> (String, Credential) {
        unreachable!("no real cluster is asked for private images")
    }

    fn things(&self) -> usize {
        let mut command = Command::new("kubectl");
        command
            .args(["get", "pods,secrets", "-l", "hodei.worker=true", "-o", "name"])
            .env("KUBECONFIG", &self.kubeconfig);
        let output = command.output().expect("kubectl runs: install kubernetes-client");
        assert!(output.status.success(), "kubectl: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).lines().count()
    }
}
