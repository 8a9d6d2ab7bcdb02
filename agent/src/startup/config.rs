//! Command line flags and environment variables.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::File,
    io::{self, Read as _},
    net::Ipv6Addr,
    path::PathBuf,
    process,
    time::Duration,
};

use clap::{CommandFactory as _, FromArgMatches as _, Parser, error::ErrorKind};
use hodei_common::address;

use super::services::AwaitedService;
use crate::{
    host::{error::BAD_INPUT, gpu},
    process::account::Accounts,
};

/// A second variable in which providers pass the worker id. Unlike `HODEI_WORKER_ID` it configures nothing, so users do
/// not set it, and it identifies a provisioned agent.
const PROVIDER_ID_VARIABLE: &str = "WORKER_ID";

/// Runs jobs for a Hodei cluster.
///
/// The first start needs a token (`hodei-node token create --role agent`). Later starts use the certificate in the data
/// directory. On SIGTERM the agent drains: it takes no new jobs and lets running jobs finish.
///
/// Example: hodei-agent --server 10.0.0.1,10.0.0.2 --token hodei1.agent.… --label zone=a
#[derive(Clone, Debug, Parser)]
#[command(version, verbatim_doc_comment, term_width = help_width())]
pub struct Config {
    /// Node addresses, comma-separated: host or host:port
    #[arg(long, env = "HODEI_SERVER", value_delimiter = ',', value_parser = server, default_value = "127.0.0.1:50051")]
    pub server: Vec<String>,
    /// Enrollment token, or @FILE to read it from a file; needed only for the first start
    #[arg(long, env = "HODEI_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// The worker id to request when enrolling (a UUID); default: chosen by the cluster
    #[arg(long, env = "HODEI_WORKER_ID")]
    pub worker_id: Option<uuid::Uuid>,
    /// The directory for the agent's identity and its jobs
    #[arg(long, env = "HODEI_DATA_DIR", default_value_os_t = default_data_dir())]
    pub data_dir: PathBuf,
    /// Maximum number of concurrent jobs; default: the number of cores
    #[arg(long, env = "HODEI_CAPACITY", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub capacity: Option<u32>,
    /// Cores for jobs, if the agent may use only a part of its machine; default: detected
    #[arg(long, env = "HODEI_CPUS", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub cpus: Option<u32>,
    /// Memory for jobs in MiB, if the agent may use only a part of its machine; default: detected
    #[arg(long, env = "HODEI_MEMORY_MB", value_parser = clap::value_parser!(u32).range(1..), value_name = "MIB")]
    pub memory_mb: Option<u32>,
    /// GPUs for jobs: auto (detect NVIDIA GPUs), a count, or a list (0,1 or GPU-…); a list of one ends with a comma: 1,
    #[arg(long, env = "HODEI_GPUS", value_parser = gpu::parse, default_value = "auto", value_name = "GPUS")]
    pub gpus: gpu::GpuSelection,
    /// A worker label, key=value; may be repeated
    #[arg(long = "label", value_parser = label, value_name = "K=V")]
    pub labels: Vec<(String, String)>,
    /// Also isolate administrators' jobs: each runs as its owner, with its own /tmp, apart from other processes; needs root
    #[arg(long, env = "HODEI_ISOLATE")]
    pub isolate: bool,
    /// Let each job open only its own NVIDIA GPUs; needs root and cgroup v2
    #[arg(long, env = "HODEI_ISOLATE_GPUS")]
    pub isolate_gpus: bool,
    /// The user that jobs run as unless they are isolated or name one; default: the agent's own user
    #[arg(long, env = "HODEI_JOB_USER", value_name = "NAME")]
    pub job_user: Option<String>,
    /// Another user that jobs may run as, even root; may be repeated. Without --job-user, any user is allowed
    #[arg(
        long = "allow-user",
        env = "HODEI_ALLOW_USER",
        value_delimiter = ',',
        value_name = "NAME",
        requires = "job_user"
    )]
    pub allow_users: Vec<String>,
    /// The parent cgroup of jobs, such as /system.slice/hodei-jobs.service; default: the agent's cgroup
    #[arg(long, env = "HODEI_CGROUP", value_parser = cgroup, value_name = "PATH")]
    pub cgroup: Option<String>,
    /// A shell command that must succeed for this worker to take jobs; runs every 30 s, and after each failed job
    #[arg(long, env = "HODEI_HEALTH_CHECK", value_parser = shell_command, value_name = "COMMAND")]
    pub health_check: Option<String>,
    /// Reject `hodei-node job exec` and `job forward` on this worker
    #[arg(long, env = "HODEI_NO_EXEC")]
    pub no_exec: bool,
    /// Disk space for input files that later jobs may need again, in MiB; default: a fifth of the disk, at most 20 GiB
    #[arg(long, env = "HODEI_INPUT_CACHE_MB", value_name = "MIB")]
    pub input_cache_mb: Option<u64>,
    /// How long running jobs may continue after SIGTERM
    #[arg(long, env = "HODEI_DRAIN_TIMEOUT", value_parser = hodei_common::duration::parse, default_value = "10s")]
    pub drain_timeout: Duration,
    /// How long a job stays frozen while the cluster is unreachable, before it is killed
    #[arg(long, env = "HODEI_MAX_FROZEN", value_parser = hodei_common::duration::parse, default_value = "1h")]
    #[arg(value_name = "DURATION")]
    pub max_frozen: Duration,
    /// Time until this machine ends, such as 4h: take only jobs whose timeout fits, then drain and exit before the end
    #[arg(long, env = "HODEI_ENDS_IN", value_parser = hodei_common::duration::parse, value_name = "DURATION")]
    pub ends_in: Option<Duration>,
    /// Run inside a function of AWS Lambda: one job at a time, with the agent's environment, even if prctl is denied
    #[arg(long, env = "HODEI_FUNCTION")]
    pub function: bool,
    /// Enroll only when this port accepts connections on localhost; providers pass it for each service of a worker
    #[arg(long, value_name = "NAME:PORT", hide = true)]
    pub wait_for_service: Vec<AwaitedService>,
}

impl Config {
    /// Parses flags and environment variables. Exits the process if they are invalid.
    pub fn read() -> Self {
        let command = without_empty_variables(Self::command(), is_empty);
        let matches = command.try_get_matches().unwrap_or_else(|error| exit(&error));
        let mut config = Self::from_arg_matches(&matches).unwrap_or_else(|error| exit(&error));

        let is_default = |name: &str| matches.value_source(name) == Some(clap::parser::ValueSource::DefaultValue);
        if is_default("server") {
            config.server.extend(address::from_environment());
        }
        if is_default("data_dir") && !nix::unistd::geteuid().is_root() {
            config.data_dir = hodei_common::machine_dir::claim(&config.data_dir);
        }
        config
    }

    /// If the token has the form `@FILE`, replaces it with the file's content.
    pub fn read_token_file(&mut self) -> Result<(), String> {
        // Limit the read in case the file is huge. A valid token is much shorter, so it is never truncated.
        const MAX_FILE_BYTES: u64 = 64 << 10;

        let Some(path) = self.token.as_ref().and_then(|token| token.strip_prefix('@')) else { return Ok(()) };
        let text = File::open(path).and_then(|file| io::read_to_string(file.take(MAX_FILE_BYTES)));
        self.token = Some(text.map_err(|error| format!("--token: {path}: {error}"))?);
        Ok(())
    }

    /// The servers, each with a port. Empty ones are left out.
    pub fn servers(&self) -> Vec<String> {
        self.server.iter().filter(|server| !server.is_empty()).cloned().collect()
    }

    /// The labels. If a key is given twice, the later value wins.
    pub fn labels(&self) -> BTreeMap<String, String> {
        self.labels.iter().cloned().collect()
    }

    /// The users that jobs may run as.
    pub fn accounts(&self) -> Accounts {
        Accounts { default_user: self.job_user.clone(), allowed: self.allow_users.clone() }
    }

    /// Whether a provider has provisioned this agent. Only providers set both variables with the worker id.
    pub fn is_provisioned(&self) -> bool {
        let provided = std::env::var(PROVIDER_ID_VARIABLE).ok().and_then(|id| id.parse().ok());
        self.worker_id.is_some() && self.worker_id == provided
    }

    /// How many jobs may run at a time.
    pub fn capacity(&self) -> u32 {
        if self.function { 1 } else { self.capacity.or(self.cpus).unwrap_or_else(cores) }
    }
}

/// The command line, with empty environment variables treated as not set.
fn without_empty_variables(command: clap::Command, is_empty: fn(&OsStr) -> bool) -> clap::Command {
    command.mut_args(
        |arg| {
            if arg.get_env().is_some_and(is_empty) { arg.env(clap::builder::Resettable::Reset) } else { arg }
        },
    )
}

fn is_empty(variable: &OsStr) -> bool {
    std::env::var_os(variable).is_some_and(|value| value.is_empty())
}

/// The number of cores that this process may use.
pub fn cores() -> u32 {
    std::thread::available_parallelism().ok().and_then(|cores| u32::try_from(cores.get()).ok()).unwrap_or(1)
}

fn default_data_dir() -> PathBuf {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    if nix::unistd::geteuid().is_root() {
        return PathBuf::from("/var/lib/hodei-agent");
    }
    user_data_dir(variable("HOME"), variable("XDG_DATA_HOME"))
}

/// `$XDG_DATA_HOME/hodei-agent`, or `~/.local/share/hodei-agent` if the variable is not set or an agent has used that
/// directory before.
fn user_data_dir(home: Option<PathBuf>, data: Option<PathBuf>) -> PathBuf {
    let home_default = home.map(|home| home.join(".local/share/hodei-agent"));
    match (data, home_default) {
        (Some(data), Some(home_default)) if !home_default.exists() => data.join("hodei-agent"),
        (Some(data), None) => data.join("hodei-agent"),
        (_, Some(home_default)) => home_default,
        (None, None) => PathBuf::from("/var/lib/hodei-agent"),
    }
}

/// Validates a server address and adds the default port if it has none. An empty string is accepted unchanged.
fn server(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.is_empty() {
        return Ok(String::new());
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return Ok(format!("[{text}]:{}", address::DEFAULT_PORT));
    }

    let expected =
        "expected host, host:port or [IPv6]:port, with a port from 1 to 65535; http:// or https:// may come first";
    address::parse(text).ok_or_else(|| expected.to_owned())
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected key=value".to_owned()),
    }
}

fn shell_command(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        return Err("expected a command, such as 'mountpoint /data'".to_owned());
    }
    Ok(text.to_owned())
}

fn cgroup(text: &str) -> Result<String, String> {
    let is_plain = |path: &str| path.split('/').all(|part| !["", ".", ".."].contains(&part));
    if text.strip_prefix('/').is_some_and(is_plain) {
        return Ok(text.to_owned());
    }
    Err("expected a path from the root of the cgroup hierarchy, such as /a/b".to_owned())
}

/// The width at which `--help` wraps. In a pipe it is 0, which disables wrapping.
fn help_width() -> usize {
    rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| size.ws_col.into())
}

/// Prints a short usage error, as the node does, and exits. `--help` and `--version` exit successfully.
fn exit(error: &clap::Error) -> ! {
    if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        error.exit();
    }
    eprintln!("hodei-agent: {}", short_message(error));
    process::exit(BAD_INPUT.into());
}

/// Shortens clap's message to the error, a suggested flag, and the usage line.
fn short_message(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let mut blocks = text.split("\n\n").map(|block| block.split_whitespace().collect::<Vec<_>>().join(" "));
    let message = blocks.next().unwrap_or_default();
    let mut message = message
        .strip_prefix("error: ")
        .unwrap_or(&message)
        .replace("invalid digit found in string", "expected a number");
    if let Some(flag) = error.get(clap::error::ContextKind::SuggestedArg) {
        message += &format!("\ntip: a similar argument exists: '{flag}'");
    }

    let usage = blocks.find_map(|block| block.strip_prefix("Usage: ").map(str::to_owned));
    match usage {
        Some(usage) => format!("{message}\nusage: {usage} (more with --help)"),
        None => format!("{message} (more with --help)"),
    }
}

#[cfg(test)]
mod tests {
    use hodei_released::commands;

    use super::*;

    #[test]
    fn a_mistyped_flag_gets_a_suggestion() {
        let error = Config::try_parse_from(["hodei-agent", "--sever", "a"]).err().unwrap();
        assert!(short_message(&error).contains("tip: a similar argument exists: '--server'"));
    }

    #[test]
    fn servers_get_a_port() {
        for (given, expected) in [
            ("a", "a:50051"),
            ("a:1", "a:1"),
            ("http://a:1", "a:1"),
            ("::1", "[::1]:50051"),
            ("[::1]", "[::1]:50051"),
            ("[::1]:7", "[::1]:7"),
            ("10.0.0.1", "10.0.0.1:50051"),
            (" node_1.example-a.org:80 ", "node_1.example-a.org:80"),
            ("", ""),
        ] {
            assert_eq!(server(given).unwrap(), expected);
        }
        let wrong = [
            "bad::addr",
            "a:",
            "a:0",
            "a:65536",
            "a:b",
            ":1",
            "ftp://a:1",
            "a b",
            "[::1",
            "[::1]:x",
            "a:1:2",
            "\u{fc}",
        ];
        for given in wrong {
            assert!(server(given).is_err(), "{given}");
        }
    }

    #[test]
    fn an_empty_variable_is_not_set() {
        let command = without_empty_variables(Config::command(), |name| name != "HODEI_TOKEN");
        let variables: Vec<_> = command.get_arguments().filter_map(clap::Arg::get_env).collect();
        assert_eq!(variables, ["HODEI_TOKEN"]);
    }

    #[test]
    fn bad_usage_is_refused() {
        for wrong in [
            &["--capacity", "0"][..],
            &["--label", "x"],
            &["--worker-id", "7"],
            &["--drain-timeout", "soon"],
            &["--health-check", " "],
            &["--cgroup", "a"],
            &["--cgroup", "/../x"],
            &["--allow-user", "root"],
        ] {
            assert!(Config::try_parse_from([&["hodei-agent"], wrong].concat()).is_err(), "{wrong:?}");
        }
        let config = Config::try_parse_from(["hodei-agent", "--server", "a,b:2", "--label", "k=v=w"]).unwrap();
        assert_eq!(config.servers(), ["a:50051", "b:2"]);
        assert_eq!(config.labels()["k"], "v=w");
    }

    /// The test runs itself again with the variable.
    #[test]
    fn an_agent_is_provisioned_only_if_both_variables_name_the_same_worker() {
        let id = uuid::Uuid::nil().to_string();
        let config = Config::try_parse_from(["hodei-agent", "--worker-id", &id]).unwrap();
        let named = std::env::var_os(PROVIDER_ID_VARIABLE).is_some();
        assert_eq!(config.is_provisioned(), named);
        let other = Config::try_parse_from(["hodei-agent", "--worker-id", &uuid::Uuid::max().to_string()]).unwrap();
        assert!(!other.is_provisioned(), "the variable names another worker, or is not set");
        if !named {
            let name = "startup::config::tests::an_agent_is_provisioned_only_if_both_variables_name_the_same_worker";
            let mut again = process::Command::new(std::env::current_exe().unwrap());
            let output = again.args(["--exact", name]).env(PROVIDER_ID_VARIABLE, id).output().unwrap();
            assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("1 passed"));
        }
    }

    #[test]
    fn a_token_may_be_in_a_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "secret\n").unwrap();
        let read = |path: &str| {
            let mut config = Config::try_parse_from(["hodei-agent", "--token", &format!("@{path}")]).unwrap();
            config.read_token_file().map(|()| config.token)
        };
        assert_eq!(read(file.path().to_str().unwrap()).unwrap().as_deref(), Some("secret\n"));
        assert!(read("/nowhere").unwrap_err().contains("/nowhere"));
    }

    #[test]
    fn a_directory_that_was_used_before_is_used_again() {
        let base = tempfile::tempdir().unwrap();
        let home = base.path().to_owned();
        let data = base.path().join("data");
        let home_default = home.join(".local/share/hodei-agent");
        let found = || user_data_dir(Some(home.clone()), Some(data.clone()));
        assert_eq!(user_data_dir(Some(home.clone()), None), home_default);
        assert_eq!(found(), data.join("hodei-agent"));
        std::fs::create_dir_all(&home_default).unwrap();
        assert_eq!(found(), home_default);
    }

    #[test]
    fn the_flags_of_each_release_still_work() {
        hodei_released::require("hodei-agent.txt", &commands::describe(Config::command()));
        commands::require_uses("hodei-agent", |words| Config::try_parse_from(words).map(drop));
    }

    #[test]
    fn usage_errors_are_short_and_name_what_is_wrong() {
        for (words, first) in [
            (&["--capacity", "x"][..], "invalid value 'x' for '--capacity <CAPACITY>': expected a number"),
            (&["--frob"], "unexpected argument '--frob' found"),
            (&["--label", "x"], "invalid value 'x' for '--label <K=V>': expected key=value"),
            (&["--allow-user", "root"], "the following required arguments were not provided: --job-user <NAME>"),
        ] {
            let error = Config::try_parse_from([&["hodei-agent"], words].concat()).unwrap_err();
            let said = short_message(&error);
            assert!(said.starts_with(first) && said.lines().count() <= 2, "{said}");
        }
    }
}
