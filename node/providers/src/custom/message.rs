//! Requests to an executable, and its responses. New fields can be added; executables ignore those that they do not
//! know.

use std::{cmp::Reverse, collections::BTreeMap, fmt, path::Path, time::Duration};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Exit, FailureKind, ObservedWorker, Phase, PolledWorker, PullPolicy, Secret, WorkerSpec, worker_name};

/// How many characters of an invalid response a failure quotes.
const MAX_EXCERPT_CHARS: usize = 100;
/// The minimum length for masking a line of a secret. Shorter lines would match unrelated output.
const MIN_MASKED_LEN: usize = 4;
/// The prefix of every worker's token.
const TOKEN_PREFIX: &str = "hodei1.agent.";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Describe,
    Create,
    Status,
    Stop,
    Destroy,
    List,
}

impl Verb {
    /// How long the executable may run. The cluster fails a worker that makes no progress for five minutes, so all
    /// timeouts are shorter.
    pub(super) const fn timeout(self) -> Duration {
        Duration::from_secs(match self {
            Self::Create => 270,
            Self::Describe | Self::Status | Self::List => 30,
            Self::Stop | Self::Destroy => 60,
        })
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Describe => "describe",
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
    /// Parses the response to this request. The error is a message for users, in which secrets are masked.
    pub(super) fn parse_response<T: DeserializeOwned>(&self, output: &[u8]) -> Result<T, String> {
        serde_json::from_slice(output).map_err(|error| {
            // The parser's error quotes an unexpected value, which may be a secret.
            let problem = self.without_secrets(error.to_string().as_bytes());
            let excerpt: String = self.without_secrets(output).chars().take(MAX_EXCERPT_CHARS).collect();
            format!("invalid response: {problem}: {excerpt}")
        })
    }

    /// The executable's output with the request's secrets masked. Failure messages are stored in the replicated state
    /// and shown to users.
    pub(super) fn without_secrets(&self, output: &[u8]) -> String {
        let new = if let Subject::New(new) = &self.subject { Some(new) } else { None };
        let password = new.and_then(|new| new.registry.as_ref()).map(|registry| registry.password);

        // Mask each line separately, because an executable may print a single line of a key.
        let lines = [self.secret, password].into_iter().flatten().flat_map(str::lines);
        let mut secrets: Vec<String> =
            lines.flat_map(printed_forms).filter(|text| text.len() >= MIN_MASKED_LEN).collect();
        secrets.sort_by_key(|text| Reverse(text.len()));

        let output = without_tokens(&String::from_utf8_lossy(output));
        secrets.iter().fold(output, |output, text| output.replace(text, "***"))
    }
}

/// The forms in which a line of a secret may be printed: raw, JSON-escaped as in the request, and `Debug`-escaped as in
/// the parser's errors.
fn printed_forms(line: &str) -> [String; 3] {
    let json = serde_json::Value::from(line).to_string();
    let debug = format!("{line:?}");
    [line, json.trim_matches('"'), debug.trim_matches('"')].map(str::to_owned)
}

/// Masks the token of any worker, because the response to `status` may quote a script that `create` was given.
fn without_tokens(text: &str) -> String {
    let mut parts = text.split(TOKEN_PREFIX);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |masked, part| {
        masked + "***" + part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '.')
    })
}

/// The worker or workers that a call refers to. Its fields are flattened into the request's JSON object.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Subject<'a> {
    /// A worker to create.
    New(Box<NewWorker<'a>>),
    /// A worker by its id in the cluster.
    Worker { worker: &'a str, name: String },
    /// A worker by the id that the executable has given it.
    EngineId { id: &'a str },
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
    storage_bytes: u64,
    architecture: &'a str,
    bootstrap: Option<&'a str>,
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
    pub(super) fn from_spec(spec: &'a WorkerSpec) -> Self {
        let credential = spec.credential.as_ref();
        Self::New(Box::new(NewWorker {
            worker: &spec.worker,
            name: worker_name(&spec.worker),
            image: &spec.image,
            pull: match spec.pull {
                PullPolicy::Missing | PullPolicy::Auto => "missing",
                PullPolicy::Always | PullPolicy::Anonymous => "always",
                PullPolicy::Never => "never",
            },
            registry: credential
                .map(|credential| Registry { user: &credential.user, password: credential.password.reveal() }),
            cpu_millis: spec.size.cpu_millis,
            memory_bytes: spec.size.memory,
            gpus: spec.size.gpus,
            storage_bytes: spec.machine.storage,
            architecture: &spec.machine.architecture,
            bootstrap: spec.machine.bootstrap.as_ref().map(Secret::reveal),
            agent: &spec.machine.agent,
            arguments: spec.arguments(),
            environment: spec.variables(),
        }))
    }
}

/// The response to `create`, and to `status` if the worker exists.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct State {
    pub(super) id: String,
    #[serde(flatten)]
    pub(super) report: Report,
}

/// A worker's status, as the executable reports it.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Report {
    phase: ReportedPhase,
    exit_code: Option<i64>,
    #[serde(default)]
    out_of_memory: bool,
    #[serde(default)]
    message: String,
    /// The name of a kind of failure.
    failure: Option<String>,
    #[serde(default)]
    pub(super) output: Vec<String>,
    /// Seconds until the worker is guaranteed to be gone. Only for providers that cannot list their workers.
    pub(super) ends_in: Option<serde_json::Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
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
    /// `None` if the entry's other keys do not form a valid report.
    #[serde(flatten)]
    pub(super) report: Option<Report>,
}

impl Report {
    pub(super) fn has_exited(&self) -> bool {
        self.phase == ReportedPhase::Exited
    }

    /// The kind of failure to report if the worker has exited before its agent enrolled.
    fn cause(&self) -> FailureKind {
        let named = FailureKind::ALL.into_iter().find(|kind| Some(kind.name()) == self.failure.as_deref());
        named.unwrap_or(if self.exit_code == Some(Exit::RECLAIMED) {
            FailureKind::StartTimeout
        } else {
            FailureKind::AgentFailed
        })
    }

    fn blames_agent(&self) -> bool {
        self.has_exited() && self.exit_code != Some(0) && self.cause() == FailureKind::AgentFailed
    }

    /// Whether this list entry makes a `status` call unnecessary. `status` can add a missing exit code, or the output
    /// of a failed agent.
    pub(super) fn is_complete(&self) -> bool {
        !self.has_exited() || (self.exit_code.is_some() && !self.blames_agent())
    }
}

impl State {
    /// Converts the executable's report to the result of a poll.
    pub(super) fn polled(self, worker: &str) -> PolledWorker {
        let cause = self.report.cause();
        let blames_agent = self.report.blames_agent();
        let is_lost = self.report.has_exited() && self.report.exit_code.is_none();
        let Report { phase, exit_code, out_of_memory, message, mut output, .. } = self.report;

        let phase = match (phase, exit_code) {
            (ReportedPhase::Created, _) => Phase::Created,
            (ReportedPhase::Exited, Some(code)) => Phase::Exited(Exit { code, out_of_memory }),
            // Without an exit code, there is no proof that the worker's processes have exited.
            (ReportedPhase::Running | ReportedPhase::Exited, _) => Phase::Running,
        };

        let mut observed = ObservedWorker { id: self.id, worker: worker.to_owned(), phase, message };

        // If the worker has failed, its last line of output replaces an empty message. The line is appended to an
        // existing message only if the agent is at fault.
        let last_line = output.pop();
        if let Some(line) = &last_line
            && observed.failure().is_some()
        {
            if observed.message.is_empty() {
                observed.message.clone_from(line);
            } else if blames_agent && !observed.message.contains(line) {
                observed.message = format!("{}: {line}", observed.message);
            }
        }
        PolledWorker { observed, cause, is_lost, last_line }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn polled(result: &str) -> PolledWorker {
        serde_json::from_str::<State>(result).unwrap().polled("w")
    }

    #[test]
    fn an_end_needs_an_exit_code() {
        let lost = polled(r#"{"id": "i", "phase": "exited"}"#);
        assert_eq!((lost.observed.phase, lost.is_lost), (Phase::Running, true));
        let ended = Phase::Exited(Exit { code: 0, out_of_memory: false });
        assert_eq!(polled(r#"{"id": "i", "phase": "exited", "exit_code": 0, "new": 1}"#).observed.phase, ended);
    }

    #[test]
    fn a_machine_that_is_taken_away_is_not_the_fault_of_its_agent() {
        let cause = |rest: &str| polled(&format!(r#"{{"id": "i", "phase": "exited", {rest}}}"#)).cause;
        assert_eq!(cause(r#""exit_code": 1"#), FailureKind::AgentFailed);
        assert_eq!(cause(r#""exit_code": 143"#), FailureKind::StartTimeout);
        assert_eq!(cause(r#""exit_code": 143, "failure": "quota""#), FailureKind::Quota);
    }

    #[test]
    fn the_failure_of_an_agent_has_its_last_line() {
        for (rest, is_complete, message) in [
            (r#""exit_code": 1"#, false, "last"),
            (r#""exit_code": 1, "message": "FAILED""#, false, "FAILED: last"),
            (r#""exit_code": 1, "message": "it said last""#, false, "it said last"),
            (r#""exit_code": 143, "message": "off", "failure": "agent_failed""#, false, "off: last"),
            (r#""exit_code": 143, "message": "CANCELLED""#, true, "CANCELLED"),
            (r#""exit_code": 0"#, true, ""),
        ] {
            let result = format!(r#"{{"id": "i", "phase": "exited", "output": ["first", "last"], {rest}}}"#);
            assert_eq!(serde_json::from_str::<State>(&result).unwrap().report.is_complete(), is_complete, "{rest}");
            assert_eq!(polled(&result).observed.message, message);
        }
    }

    #[test]
    fn other_keys_in_a_list_are_no_state() {
        let has_state = |rest: &str| {
            serde_json::from_str::<ListEntry>(&format!(r#"{{"id": "i", "worker": "w"{rest}}}"#))
                .unwrap()
                .report
                .is_some()
        };
        assert!(has_state(r#", "phase": "created""#));
        assert!(!has_state("") && !has_state(r#", "phase": "pending""#));
    }

    #[test]
    fn an_invalid_response_quotes_no_secret() {
        for secret in ["hunter2", "hunter\"2", "hunter\u{1b}2", "hunter1\nhunter2"] {
            let request =
                Request { cluster: "c", provider: "p", config: "", secret: Some(secret), subject: Subject::All {} };
            for response in [
                serde_json::json!(secret),
                serde_json::json!({"id": "i", "phase": secret}),
                serde_json::json!("hodei1.agent.hunter2"),
            ] {
                let message = request.parse_response::<State>(response.to_string().as_bytes()).unwrap_err();
                assert!(message.contains("***") && !message.contains("hunter"), "{message}");
            }
        }
    }

    #[test]
    fn every_token_is_masked() {
        assert_eq!(without_tokens("A='hodei1.agent.ab2.cd3' B=hodei1.agent.ef"), "A='***' B=***");
    }
}
