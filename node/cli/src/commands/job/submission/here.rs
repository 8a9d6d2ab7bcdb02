//! `--here`: a job runs in the current directory, with the current environment.
//!
//! An environment may hold tokens, so the job lists the variables that it has captured, and the cluster shows their
//! values only to its owner. On a worker without isolation, other jobs can still read them. So only the variables for
//! paths, conda and modules are sent, unless the cluster's rights are `private` or the user asks for all of them.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, IsTerminal as _},
    os::unix::{fs::MetadataExt as _, process::parent_id},
    path::Path,
    sync::Once,
};

use hodei_api_types::jobfile::{Command, JobFile, Script, Shell};
use hodei_proto::v1::{StatusRequest, StatusResponse};
use hodei_slurm::{batch::DIRECTORY_VARIABLE, mpi::is_world_variable};
use hodei_state::{access::Rights, captured, spec::CAPTURE_LEVEL};
use nix::{
    sys::stat::{self, Mode},
    unistd::{Whence, lseek},
};

use crate::{client::Client, exit::Failure, output};

/// Variables that describe this machine, login or job, and would be wrong elsewhere. `*` is a wildcard.
const LOCAL_VARIABLES: &str = "HODEI_* SLURM* SRUN_* *_VISIBLE_DEVICES CUDA_DEVICE_ORDER GPU_DEVICE_ORDINAL HOSTNAME TMPDIR \
    XDG_RUNTIME_DIR PWD OLDPWD SHLVL SHELLOPTS BASHOPTS _ BASH_FUNC_srun* BASH_FUNC_sbatch* BASH_FUNC_scontrol*";
/// Variables that are safe to send even if other users can read them. So is any variable that holds an existing path.
const PUBLIC_VARIABLES: &str = "HOME USER LOGNAME LANG LC_* TZ *PATH VIRTUAL_ENV \
    CONDA_PREFIX* CONDA_DEFAULT_ENV CONDA_SHLVL CONDA_PROMPT_MODIFIER _CE_* \
    LOADEDMODULES _LMFILES_* MODULE* __MODULES_* LMOD_* __LMOD_* _ModuleTable* EBVERSION* \
    BASH_FUNC_module* BASH_FUNC__module* BASH_FUNC_ml%% BASH_FUNC_ml() BASH_FUNC_conda* BASH_FUNC___conda*";
/// Names that suggest a secret. They do not count as public, even if they match [`PUBLIC_VARIABLES`].
pub const SECRET_VARIABLES: &str = "*TOKEN* *SECRET* *PASSWORD* *_KEY";
/// Variables that logins, terminals and tools set. Jobs do not need them, so warnings omit them.
const SESSION_VARIABLES: &str = "SHELL TERM* COLORTERM LS_COLORS LESS* PAGER EDITOR VISUAL MAIL HIST* PS1 PS2 PROMPT_COMMAND DISPLAY \
    LANGUAGE MOTD_SHOWN SSH_* XDG_* DBUS_* TMUX* STY WINDOW* VSCODE_* SUDO_* SBATCH_* BASH_FUNC_* ENVIRONMENT _*";
/// How many withheld variables a warning names, besides those that the command uses.
const MAX_LISTED_VARIABLES: usize = 8;
/// The default umask of a service, which jobs inherit from the agent.
const DEFAULT_UMASK: u32 = 0o022;
/// Shell code that makes reads from stdin fail, by opening stdin write-only. If stdin is /dev/null, a program can still
/// reopen it for reading as /dev/stdin. So the code prefers /proc/self/clear_refs, a file that can never be read.
const MAKE_STDIN_UNREADABLE: &str =
    "exec 0>/dev/null; test ! -w /proc/self/clear_refs || exec 0>/proc/self/clear_refs; ";

pub type Variables = BTreeMap<String, String>;

/// The current environment, split into the variables that are sent with a job and those that are withheld.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    pub sent: Variables,
    /// The names of the variables that are not sent, because other users could read their values.
    pub withheld: Vec<String>,
    /// Whether the cluster hides captured values from other users.
    pub is_protected: bool,
    /// Whether all variables are sent, although the cluster does not protect them.
    pub is_exposed: bool,
}

impl Environment {
    /// Reads the environment, and decides from the cluster's privacy settings which variables are safe to send.
    /// `wants_all` means that the user has asked to send every variable.
    pub async fn read(client: &Client, wants_all: bool) -> Result<Self, Failure> {
        let status = client.read_from_healthy_node(&StatusRequest {}, |status| status.quorum).await?;
        Ok(Self::for_cluster(variables(), &status, wants_all))
    }

    pub fn for_cluster(all: Variables, status: &StatusResponse, wants_all: bool) -> Self {
        let is_protected = status.feature_level >= CAPTURE_LEVEL;
        let sends_all = status.rights == Rights::Private.as_str() || (wants_all && is_protected);
        let divided = Self::divide(all, sends_all, |path| Path::new(path).exists());
        Self { is_protected, is_exposed: sends_all && !is_protected, ..divided }
    }

    fn divide(all: Variables, sends_all: bool, exists: fn(&str) -> bool) -> Self {
        let mut divided = Self::default();
        // A batch job exports Slurm's commands as shell functions. They work only in that job, so do not send them.
        let is_command = |name: &str, value: &str| name.starts_with("BASH_FUNC_") && value.contains("HODEI_SLURM");
        let is_local = |name: &str, value: &str| {
            matches_any(LOCAL_VARIABLES, name) || is_world_variable(name) || is_command(name, value)
        };

        for (name, value) in all.into_iter().filter(|(name, value)| !is_local(name, value)) {
            let is_path = value.starts_with('/') && exists(&value);
            if sends_all || is_path || (matches_any(PUBLIC_VARIABLES, &name) && !matches_any(SECRET_VARIABLES, &name)) {
                divided.sent.insert(name, value);
            } else {
                divided.withheld.push(name);
            }
        }
        divided
    }

    /// Gives a job the variables that it does not set itself.
    pub fn add_to(self, file: &mut JobFile) {
        file.captured_env = captured::names(&file.captured_env, &file.env).into_iter().collect();

        for (name, value) in self.sent {
            let is_secret = file.secrets.iter().any(|secret| secret.env.as_ref() == Some(&name));
            if is_secret || file.env.contains_key(&name) {
                continue;
            }

            if self.is_protected {
                file.captured_env.push(name.clone());
            }
            file.env.insert(name, value);
        }
    }

    /// Warns about withheld variables. The warnings name the variables that `command` expands. They also name the
    /// variables that the user seems to have set, because the program may read them. `advice` says how to send them.
    pub fn print_warnings(&self, command: &str, advice: &str) {
        if self.is_exposed {
            output::warn(&[format!(
                "administrators and the job's team can read all your variables, because the cluster is below feature level {CAPTURE_LEVEL}"
            )]);
        }
        if self.withheld.is_empty() {
            return;
        }

        let readers = if self.is_protected { "other jobs on a worker may" } else { "other users can" };
        output::note(format_args!(
            "hodei: {readers} read a job's variables, so only those for paths, conda and modules are sent; {advice}"
        ));
        output::warn(&self.warnings(command));
    }

    fn warnings(&self, command: &str) -> Vec<String> {
        let (used, mut others): (Vec<_>, Vec<_>) =
            self.withheld.iter().map(String::as_str).partition(|name| expands_variable(command, name));
        others.retain(|name| !matches_any(SESSION_VARIABLES, name));
        // List short names first: they are more likely to be the user's own than a tool's.
        others.sort_by_key(|name| name.len());

        let mut warnings = Vec::new();
        if !used.is_empty() {
            warnings.push(format!("the job uses {}, but does not get your value", used.join(", ")));
        }
        if !others.is_empty() {
            let rest = others.split_off(others.len().min(MAX_LISTED_VARIABLES)).len();
            let rest = if rest == 0 { String::new() } else { format!(" and {rest} more") };
            warnings.push(format!("the job does not get {}{rest}", others.join(", ")));
        }
        warnings
    }
}

/// The environment of this process, without variables that a job cannot have, such as those that are not UTF-8.
pub fn variables() -> Variables {
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    without_job_commands(
        env::vars_os().filter_map(text).filter(|(name, _)| !name.is_empty() && !name.contains('=')).collect(),
    )
}

/// Removes the enclosing batch job's command directory from PATH, because it is deleted when that job ends.
fn without_job_commands(mut variables: Variables) -> Variables {
    let commands = variables.get(DIRECTORY_VARIABLE).map(|directory| format!("{directory}/bin"));
    if let Some((commands, path)) = commands.zip(variables.get_mut("PATH")) {
        *path = path.split(':').filter(|entry| *entry != commands).collect::<Vec<_>>().join(":");
    }
    variables
}

/// The current directory.
pub fn directory() -> Result<String, Failure> {
    let path = env::current_dir().map_err(|error| Failure::bad_input(format!("the current directory: {error}")))?;
    path.into_os_string().into_string().map_err(|_| Failure::bad_input("the current directory: expected a UTF-8 path"))
}

/// This process' umask, which can only be read by setting it.
pub fn umask() -> u32 {
    let mask = stat::umask(Mode::S_IRWXG | Mode::S_IRWXO);
    stat::umask(mask);
    mask.bits()
}

/// Wraps a command so that it runs with this process' umask and, if `lacks_input`, with an unreadable stdin. The
/// wrapper is `bash -p`, because `sh` would drop exported functions.
pub fn wrap(command: Command, lacks_input: bool) -> Command {
    let mask = umask();
    if mask == DEFAULT_UMASK && !lacks_input {
        return command;
    }

    let setup = format!("umask {mask:03o}; {}", if lacks_input { MAKE_STDIN_UNREADABLE } else { "" });
    match command {
        Command::Shell(Shell { cmd, args }) => {
            // If the worker lacks the program, writing to $HODEI_DECLINE makes that worker decline the job.
            let decline = r#"type -P -- "$0" > /dev/null || echo "$0: command not found" > "$HODEI_DECLINE""#;
            let start = format!(r#"{setup}{decline}; exec -- "$0" "$@""#);
            Command::Shell(Shell {
                cmd: "/bin/bash".to_owned(),
                args: [vec!["-pc".to_owned(), start, cmd], args].concat(),
            })
        }
        Command::Script(script) => Command::Script(wrap_script(script, &setup)),
    }
}

/// Makes the shell code `setup` run before a script.
fn wrap_script(Script { interpreter, content }: Script, setup: &str) -> Script {
    let shebang = content.strip_prefix("#!").and_then(|rest| rest.lines().next());
    let Some(interpreter) = interpreter.as_deref().or(shebang) else {
        return Script { interpreter: None, content: format!("{setup}{content}") };
    };

    // The script may be in any language, so bash runs `setup` and then executes the script's own interpreter. The
    // interpreter line is split at spaces, so spaces within an argument are written with $IFS.
    let setup = setup.replace(' ', "${IFS::1}");
    let wrapper = format!(r#"/bin/bash -pc eval${{IFS}}"{setup}";exec${{IFS}}"$@" bash {interpreter}"#);
    Script { interpreter: Some(wrapper), content }
}

/// Whether stdin is neither a terminal nor /dev/null.
pub fn is_stdin_redirected() -> bool {
    let device = |path| fs::metadata(path).map(|file| file.rdev()).ok();
    !io::stdin().is_terminal() && device("/dev/stdin") != device("/dev/null")
}

/// Whether the job would need its input more than once, for tasks or for retries.
pub fn may_run_repeatedly(file: &JobFile) -> bool {
    let retry = &file.retry;
    let retries = retry.failure.max(retry.timeout).max(retry.infrastructure).max(retry.preemption);
    file.array.is_some()
        || file.machines > Some(0)
        || retries > Some(0)
        || retry.max_attempts > Some(1)
        || file.preemptible
}

/// Tells the user that stdin is forwarded. That may be unintended: stdin may be the input of a shell loop, or an idle
/// pipe from ssh or a CI runner.
pub fn note_sent_input() {
    output::note(format_args!(
        "hodei: the job gets your stdin, so it has one attempt and ends with this command; < /dev/null avoids that"
    ));
}

/// Whether a redirected stdin is an unread file, or a pipe that the parent process does not share.
pub fn is_stdin_meant_for_job() -> bool {
    let inode = |path: &str| fs::metadata(path).map(|file| file.ino()).ok();
    let is_shared_with_parent =
        || inode(&format!("/proc/{}/fd/0", parent_id())).is_none_or(|parent| Some(parent) == inode("/dev/stdin"));
    match lseek(io::stdin(), 0, Whence::SeekCur) {
        Ok(offset) => offset == 0,
        // A pipe cannot seek.
        Err(_) => !is_shared_with_parent(),
    }
}

/// Handles a redirected stdin that cannot be forwarded. Fails if it holds data that is clearly meant for the job.
/// Otherwise prints a note.
pub fn check_unsent_input() -> Result<(), Failure> {
    static NOTE: Once = Once::new();
    let reason = "only `job run` sends stdin, and only to a single job without retries or secrets on stdin";

    if is_stdin_meant_for_job() && rustix::io::ioctl_fionread(io::stdin()).is_ok_and(|bytes| bytes > 0) {
        return Err(
            Failure::bad_input(format!("{reason}; let the job open a file, and add < /dev/null")).with_field("--here")
        );
    }

    NOTE.call_once(|| output::note(format_args!("hodei: this job cannot read your input: {reason}")));
    Ok(())
}

/// Whether one of the space-separated patterns matches. A pattern may start or end with the wildcard `*`.
pub fn matches_any(patterns: &str, name: &str) -> bool {
    patterns.split(' ').any(|pattern| match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(_), Some(_)) => name.contains(pattern.trim_matches('*')),
        (Some(end), None) => name.ends_with(end),
        (None, Some(start)) => name.starts_with(start),
        (None, None) => name == pattern,
    })
}

/// Whether a shell would expand the variable in this text.
fn expands_variable(text: &str, name: &str) -> bool {
    let mut expansions = text.split('$').skip(1).filter_map(|rest| rest.trim_start_matches('{').strip_prefix(name));
    expansions.any(|rest| !rest.starts_with(|next: char| next.is_ascii_alphanumeric() || next == '_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_go_only_to_a_private_cluster() {
        let public = "BASH_FUNC_module%%=() CONDA_DEFAULT_ENV=ml DATA=/data LOADEDMODULES=gcc PYTHONPATH=.";
        let secret = "AWS=/x9Zk CONDA_TOKEN=a HF_TOKEN=b MODULE_SECRET=c RATE=0.1";
        let local = "CUDA_VISIBLE_DEVICES=0 HODEI_IDENTITY=/data PMIX_RANK=1 SLURM_JOB_ID=1 TMPDIR=/data";
        let parse = |lists: &[&str]| -> Variables {
            let pairs = lists.iter().flat_map(|list| list.split(' ')).filter_map(|pair| pair.split_once('='));
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
        };
        let divide =
            |is_private| Environment::divide(parse(&[public, secret, local]), is_private, |path| path == "/data");
        assert_eq!(divide(false).sent, parse(&[public]));
        assert_eq!(divide(false).withheld, parse(&[secret]).into_keys().collect::<Vec<_>>());
        assert_eq!((divide(true).sent, divide(true).withheld), (parse(&[public, secret]), vec![]));
    }

    #[test]
    fn all_variables_are_sent_on_request_once_the_cluster_protects_them() {
        // Whether a token is sent, is named as captured, and causes a warning.
        for (rights, feature_level, wants_all, expected) in [
            ("shared", 5, true, [false, false, false]),
            ("shared", 6, false, [false, false, false]),
            ("shared", 6, true, [true, true, false]),
            ("private", 5, false, [true, false, true]),
            ("private", 6, false, [true, true, false]),
        ] {
            let status = StatusResponse { rights: rights.to_owned(), feature_level, ..StatusResponse::default() };
            let environment = Environment::for_cluster([("TOKEN".into(), "mine".into())].into(), &status, wants_all);
            let mut file = JobFile::default();
            environment.clone().add_to(&mut file);
            let found = [file.env.contains_key("TOKEN"), file.captured_env == ["TOKEN"], environment.is_exposed];
            assert_eq!(found, expected, "{rights} at level {feature_level}");
        }
    }

    #[test]
    fn withheld_variables_are_named_unless_a_login_sets_them() {
        let withheld = ["LR", "SEED", "SSH_TTY", "TERM"].map(str::to_owned).into();
        assert_eq!(
            Environment { withheld, ..Environment::default() }.warnings("train $SEED"),
            ["the job uses SEED, but does not get your value", "the job does not get LR"]
        );
        let withheld = ('A'..='J').map(String::from).collect();
        assert_eq!(
            Environment { withheld, ..Environment::default() }.warnings(""),
            ["the job does not get A, B, C, D, E, F, G, H and 2 more"]
        );
    }

    #[test]
    fn the_commands_of_a_batch_job_stay_behind() {
        let all = [
            ("HODEI_SLURM_DIR", "/job"),
            ("PATH", "/job/bin:/bin"),
            ("BASH_FUNC_squeue%%", "() { \"${HODEI_SLURM_DIR}\"/bin/squeue; }"),
        ];
        let all = without_job_commands(all.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        assert_eq!(Environment::divide(all, true, |_| false).sent, [("PATH".to_owned(), "/bin".to_owned())].into());
    }

    #[test]
    fn a_variable_is_used_by_its_whole_name() {
        assert!(["a $LR", "${LR:-1}", "$LR2 \"$LR\""].iter().all(|text| expands_variable(text, "LR")));
        assert!(!["LR", "$LR_MAX", "$XLR"].iter().any(|text| expands_variable(text, "LR")));
    }
}
