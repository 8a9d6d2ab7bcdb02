//! Runs the product's command line as a user does: with a home directory and an identity of its own, and with a
//! deadline.

use std::{
    fs,
    io::{self, Write as _},
    mem::take,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use serde_json::Value;
use tempfile::NamedTempFile;

use crate::{
    binaries,
    failpoints::Failpoints,
    proc::{self, Proc},
};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The directory, servers and identity with which a test runs `hodei-node`.
#[derive(Clone, Debug)]
pub struct Cli {
    dir: PathBuf,
    servers: Vec<String>,
    identity: Option<PathBuf>,
    request_timeout: Option<Duration>,
    env: Vec<(String, String)>,
    binaries: Option<PathBuf>,
}

#[derive(Clone, Debug)]
pub struct Output {
    /// The exit code; 128+n after signal n.
    pub code: i32,
    pub stdout: Vec<u8>,
    pub stderr: String,
    pub took: Duration,
}

impl Output {
    /// Standard output as text, without surrounding white space.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).trim().to_owned()
    }

    /// Returns the output if the exit code is `code`.
    ///
    /// # Panics
    /// If the exit code is another one. The message contains everything that the command printed.
    #[track_caller]
    pub fn expect(self, code: i32) -> Self {
        assert!(
            self.code == code,
            "exit code {} instead of {code}\nstdout: {}\nstderr: {}",
            self.code,
            self.text(),
            self.stderr
        );
        self
    }
}

impl Cli {
    /// A user without servers and without an identity, whose home is `<dir>/home`.
    pub fn nobody(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            servers: Vec::new(),
            identity: None,
            request_timeout: None,
            env: Vec::new(),
            binaries: None,
        }
    }

    #[must_use]
    pub fn with_identity(mut self, dir: impl Into<PathBuf>) -> Self {
        self.identity = Some(dir.into());
        self
    }

    #[must_use]
    pub fn at<S: Into<String>>(mut self, servers: impl IntoIterator<Item = S>) -> Self {
        self.servers = servers.into_iter().map(Into::into).collect();
        self
    }

    /// Writes the servers and the identity into the user's `client.toml`, instead of naming them in each command. Commands then
    /// begin with the node that answered last.
    ///
    /// # Panics
    /// If there is no identity, or the file cannot be written.
    #[must_use]
    pub fn saved_as_default(mut self) -> Self {
        let servers = take(&mut self.servers);
        let identity = self.identity.take().expect("the user has an identity");
        let config = self.dir.join("home/.config/hodei");
        let write = || {
            fs::create_dir_all(&config)?;
            // Replace the file atomically, because other commands may be reading it.
            let mut file = NamedTempFile::new_in(&config)?;
            writeln!(file, "servers = {servers:?}\nidentity = {identity:?}")?;
            file.persist(config.join("client.toml")).map_err(io::Error::from)
        };
        write().expect("the test's directory is writable");
        self
    }

    #[must_use]
    pub fn request_timeout(mut self, bound: Duration) -> Self {
        self.request_timeout = Some(bound);
        self
    }

    #[must_use]
    pub fn env(mut self, variables: &[(String, String)]) -> Self {
        self.env = variables.to_vec();
        self
    }

    /// Uses the binary in the directory `binaries`.
    #[must_use]
    pub fn of(mut self, binaries: &Path) -> Self {
        self.binaries = Some(binaries.to_owned());
        self
    }

    /// The command `hodei-node ARGS` with servers, identity and a clean environment.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = match &self.binaries {
            Some(binaries) => clean_from("hodei-node", &self.dir, binaries),
            None => clean("hodei-node", &self.dir),
        };

        if !self.servers.is_empty() {
            command.env("HODEI_SERVER", self.servers.join(","));
        }
        if let Some(identity) = &self.identity {
            command.env("HODEI_IDENTITY", identity);
        }
        command.envs(self.env.iter().map(|(name, value)| (name, value)));

        if let Some(bound) = self.request_timeout {
            command.arg("--request-timeout").arg(format!("{}ms", bound.as_millis()));
        }
        command.args(args);
        command
    }

    /// Runs a command to its end.
    ///
    /// # Panics
    /// If the command takes longer than a minute.
    pub async fn run(&self, args: &[&str]) -> Output {
        self.run_with_input(args, None).await
    }

    /// Runs a command to its end, with `input` on standard input.
    ///
    /// # Panics
    /// If the command takes longer than a minute.
    pub async fn run_with_input(&self, args: &[&str], input: Option<&str>) -> Output {
        let start = Instant::now();
        let mut command = self.command(args);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
        proc::die_with_parent(&mut command);

        let mut command = tokio::process::Command::from(command);
        let mut child = command.kill_on_drop(true).spawn().expect("hodei-node starts");
        if let (Some(input), Some(mut pipe)) = (input, child.stdin.take()) {
            use tokio::io::AsyncWriteExt;
            // Ignore a broken pipe: the command may exit without reading its input, and its exit code shows any
            // failure.
            let _ = pipe.write_all(input.as_bytes()).await;
        }

        let done = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()).await;
        let output = done.unwrap_or_else(|_| panic!("hodei-node {args:?} took longer than {COMMAND_TIMEOUT:?}"));
        let output = output.expect("a child can be waited for");
        Output {
            code: exit_code(output.status),
            stdout: output.stdout,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
            took: start.elapsed(),
        }
    }

    /// Runs a command, which must succeed. Returns standard output as trimmed text.
    ///
    /// # Panics
    /// If the command fails.
    pub async fn ok(&self, args: &[&str]) -> String {
        let output = self.run(args).await;
        assert!(output.code == 0, "hodei-node {args:?}: exit code {}\n{}", output.code, output.stderr);
        output.text()
    }

    /// Runs `ARGS --output json`, which must succeed.
    ///
    /// # Panics
    /// If the command fails or does not print JSON.
    pub async fn json(&self, args: &[&str]) -> Value {
        let text = self.ok(&[args, &["--output", "json"]].concat()).await;
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("hodei-node {args:?} printed no JSON ({e}):\n{text}"))
    }

    /// Starts a command without waiting for its end.
    pub fn spawn(&self, name: &str, args: &[&str]) -> Proc {
        Proc::spawn(name, &mut self.command(args), &self.dir)
    }
}

/// A command with a clean environment: without `HODEI_*`, and with a home directory below `dir`.
pub fn clean(binary: &str, dir: &Path) -> Command {
    with_clean_environment(&binaries::locate(binary), dir)
}

/// Like [`clean`], with the binary in the directory `binaries`.
pub fn clean_from(binary: &str, dir: &Path, binaries: &Path) -> Command {
    with_clean_environment(&binaries.join(binary), dir)
}

/// Like [`clean`], with failpoints if there are any.
pub fn with_failpoints(binary: &str, dir: &Path, failpoints: Option<&Failpoints>) -> Command {
    let Some(failpoints) = failpoints else { return clean(binary, dir) };
    let mut command = with_clean_environment(&binaries::with_failpoints(binary), dir);
    command.envs(failpoints.environment());
    command
}

fn with_clean_environment(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    for (key, _) in std::env::vars_os() {
        if key.to_string_lossy().starts_with("HODEI_") {
            command.env_remove(key);
        }
    }
    let home = dir.join("home");
    fs::create_dir_all(&home).expect("the test's directory is writable");
    command.env("HOME", &home).env_remove("XDG_CONFIG_HOME").current_dir(dir);
    command
}

/// The exit code as a shell reports it.
pub fn exit_code(status: std::process::ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}
