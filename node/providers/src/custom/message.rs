//! Requests to an executable, and its responses. New fields can be added; executables ignore those that they do not know.

use std::{cmp::Reverse, collections::BTreeMap, fmt, path::Path, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Exit, Observed, Phase, PullPolicy, WorkerSpec, worker_name};

/// Shorter lines of secrets are not hidden: they would be found everywhere.
const SHORTEST: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Create,
    Status,
    Stop,
    Destroy,
    List,
}

impl Verb {
    /// How long the executable may take. A worker that takes five minutes for a step counts as failed.
    pub(super) const fn timeout(self) -> Duration {
        Duration::from_secs(match self {
            Self::Create => 270,
            Self::Status | Self::List => 30,
            Self::Stop | Self::Destroy => 60,
        })
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Create => "create",
            Self::Status => "status",
            Self::Stop => "stop",
            Self::Destroy => "destroy",
            Self::List => "list",
        })
    }
}

/// The JSON object on stdin.
#[derive(Serialize)]
pub(super) struct Request<'a> {
    pub(super) cluster: &'a str,
    pub(super) provider: &'a str,
    pub(super) config: &'a str,
    pub(super) secret: Option<&'a str>,
    #[serde(flatten)]
    pub(super) subject: Subject<'a>,
}

impl Request<'_> {
    /// The executable's output with the request's secrets masked. The state stores the message of a failure, and users read it.
    pub(super) fn without_secrets(&self, printed: &[u8]) -> String {
        let new = if let Subject::New(new) = &self.subject { Some(new) } else { None };
        let token = new.and_then(|new| new.environment.get("HODEI_TOKEN")).map(String::as_str);
        let password = new.and_then(|new| new.registry.as_ref()).map(|registry| registry.password);
        // An executable may print one line of a key, or the request as it was.
        let lines = [self.secret, token, password].into_iter().flatten().flat_map(str::lines);
        let mut texts: Vec<String> = lines
            .flat_map(|line| [line.to_owned(), serde_json::Value::from(line).to_string().trim_matches('"').to_owned()])
            .filter(|text| text.len() >= SHORTEST)
            .collect();
        texts.sort_by_key(|text| Reverse(text.len()));
        let printed = String::from_utf8_lossy(printed).into_owned();
        texts.iter().fold(printed, |printed, text| printed.replace(text, "***"))
    }
}

/// What the call is about. Its fields follow those of the request.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Subject<'a> {
    /// A worker to make.
    New(Box<NewWorker<'a>>),
    /// A worker by its own id.
    Worker { worker: &'a str, name: String },
    /// A worker by the id that the executable has given it.
    Made { id: &'a str },
    /// All workers of this provider.
    All {},
}

#[derive(Serialize)]
pub(super) struct NewWorker<'a> {
    worker: &'a str,
    name: String,
    image: &'a str,
    pull: &'static str,
    registry: Option<Registry<'a>>,
    cpu_millis: u64,
    memory_bytes: u64,
    gpus: u32,
    /// The agent's path on this machine.
    agent: &'a Path,
    arguments: Vec<String>,
    environment: BTreeMap<String, String>,
}

#[derive(Serialize)]
struct Registry<'a> {
    user: &'a str,
    password: &'a str,
}

impl<'a> Subject<'a> {
    pub(super) fn of_spec(spec: &'a WorkerSpec, agent: &'a Path) -> Self {
        let credential = spec.credential.as_ref();
        Self::New(Box::new(NewWorker {
            worker: &spec.worker,
            name: worker_name(&spec.worker),
            image: &spec.image,
            pull: match spec.pull {
                PullPolicy::Missing => "missing",
                PullPolicy::Always => "always",
                PullPolicy::Never => "never",
            },
            registry: credential.map(|one| Registry { user: &one.user, password: one.password.reveal() }),
            cpu_millis: spec.size.cpu_millis,
            memory_bytes: spec.size.memory,
            gpus: spec.size.gpus,
            agent,
            arguments: spec.arguments(),
            environment: spec.variables(),
        }))
    }
}

/// The answer to `create`, and to `status` if there is such a worker.
#[derive(Deserialize)]
pub(super) struct State {
    pub(super) id: String,
    phase: ReportedPhase,
    exit_code: Option<i64>,
    #[serde(default)]
    out_of_memory: bool,
    #[serde(default)]
    message: String,
    #[serde(default)]
    pub(super) output: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum ReportedPhase {
    Created,
    Running,
    Exited,
}

/// An entry of the response to `list`.
#[derive(Deserialize)]
pub(super) struct ListEntry {
    pub(super) id: String,
    pub(super) worker: String,
}

impl State {
    pub(super) fn observed(self, worker: &str) -> Observed {
        let phase = match (self.phase, self.exit_code) {
            (ReportedPhase::Created, _) => Phase::Created,
            (ReportedPhase::Exited, Some(code)) => Phase::Exited(Exit { code, out_of_memory: self.out_of_memory }),
            // Without an exit code, nothing proves that its processes have ended.
            (ReportedPhase::Running | ReportedPhase::Exited, _) => Phase::Running,
        };
        let mut observed = Observed { id: self.id, worker: worker.to_owned(), phase, words: self.message };
        if observed.words.is_empty() && observed.failure().is_some() {
            observed.words = self.output.last().cloned().unwrap_or_default();
        }
        observed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_needs_an_exit_code() {
        let phase = |answer: &str| serde_json::from_str::<State>(answer).unwrap().observed("w").phase;
        assert_eq!(phase(r#"{"id": "i", "phase": "exited"}"#), Phase::Running);
        let ended = Exit { code: 0, out_of_memory: false };
        assert_eq!(phase(r#"{"id": "i", "phase": "exited", "exit_code": 0, "new": 1}"#), Phase::Exited(ended));
    }
}
