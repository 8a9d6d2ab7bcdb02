//! `--here`: a job runs in the current directory, with the current environment.
//!
//! An environment may hold tokens, so the job lists the variables that it has captured, and the cluster shows their
//! values only to its owner.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, IsTerminal as _},
    os::unix::{fs::MetadataExt as _, process::parent_id},
    sync::Once,
};

use hodei_api_types::jobfile::{Command, JobFile, Script, Shell};
use hodei_common::SUBMITTER_VARIABLE;
use hodei_slurm::{batch::DIRECTORY_VARIABLE, mpi::is_world_variable};
use hodei_state::captured;
use nix::{
    sys::stat::{self, Mode},
    unistd::{Uid, User, Whence, lseek},
};

use crate::{exit::Failure, output};

/// Variables that describe this machine, login or job, and would be wrong elsewhere. `*` is a wildcard.
const LOCAL_VARIABLES: &str = "HODEI_* SLURM* SRUN_* *_VISIBLE_DEVICES CUDA_DEVICE_ORDER GPU_DEVICE_ORDINAL HOSTNAME TMPDIR \
    XDG_RUNTIME_DIR PWD OLDPWD SHLVL SHELLOPTS BASHOPTS _ BASH_FUNC_srun* BASH_FUNC_sbatch* BASH_FUNC_scontrol*";
/// The default umask of a service, which jobs inherit from the agent.
const DEFAULT_UMASK: u32 = 0o022;
/// Shell code that makes reads from stdin fail, by opening stdin write-only. If stdin is /dev/null, a program can still
/// reopen it for reading as /dev/stdin. So the code prefers /proc/self/clear_refs, a file that can never be read.
const MAKE_STDIN_UNREADABLE: &str =
    "exec 0>/dev/null; test ! -w /proc/self/clear_refs || exec 0>/proc/self/clear_refs; ";

pub type Variables = BTreeMap<String, String>;

/// The variables that are sent with a job.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    pub sent: Variables,
}

impl Environment {
    /// The environment of this process, without the variables that would be wrong elsewhere.
    pub fn current() -> Self {
        Self::portable(variables())
    }

    fn portable(mut sent: Variables) -> Self {
        // A batch job exports Slurm's commands as shell functions. They work only in that job, so do not send them.
        let is_command = |name: &str, value: &str| name.starts_with("BASH_FUNC_") && value.contains("HODEI_SLURM");
        sent.retain(|name, value| {
            !matches_any(LOCAL_VARIABLES, name) && !is_world_variable(name) && !is_command(name, value)
        });
        Self { sent }
    }

    /// Gives a job the variables that it does not set itself, and names the Unix user whose environment this is.
    pub fn add_to(self, file: &mut JobFile) {
        file.captured_env = captured::names(&file.captured_env, &file.env).into_iter().collect();
        if !self.sent.is_empty() {
            file.env.insert(SUBMITTER_VARIABLE.to_owned(), unix_user());
        }

        for (name, value) in self.sent {
            let is_secret = file.secrets.iter().any(|secret| secret.env.as_ref() == Some(&name));
            if !is_secret && !file.env.contains_key(&name) {
                file.captured_env.push(name.clone());
                file.env.insert(name, value);
            }
        }
    }
}

/// The name of the Unix user that runs this process.
pub fn unix_user() -> String {
    let uid = Uid::current();
    // A statically linked program cannot look up LDAP users, so fall back to $USER.
    let name = User::from_uid(uid).ok().flatten().map(|user| user.name);
    name.or_else(|| env::var("USER").ok()).unwrap_or_else(|| uid.to_string())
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
    // A wrapper would hide the shell from the agent, which then would not make it strict.
    if interpreter.is_none() && hodei_proto::script::shell(&content).is_some() {
        return Script { interpreter, content: hodei_proto::script::insert(&content, setup) };
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_variables_are_captured_but_those_of_this_machine() {
        let all =
            "SEED=7 HF_TOKEN=b RATE=1 CUDA_VISIBLE_DEVICES=0 HODEI_IDENTITY=/id PMIX_RANK=1 SLURM_JOB_ID=1 TMPDIR=/t";
        let pairs = all.split(' ').filter_map(|pair| pair.split_once('='));
        let environment = Environment::portable(pairs.map(|(name, value)| (name.into(), value.into())).collect());
        let mut file = JobFile::default();
        file.env.insert("RATE".into(), "2".into());

        environment.add_to(&mut file);

        assert_eq!(file.captured_env, ["HF_TOKEN", "SEED"]);
        assert_eq!(file.env.keys().collect::<Vec<_>>(), ["HF_TOKEN", SUBMITTER_VARIABLE, "RATE", "SEED"]);
        assert_eq!(file.env["RATE"], "2");
    }

    #[test]
    fn the_commands_of_a_batch_job_stay_behind() {
        let all = [
            ("HODEI_SLURM_DIR", "/job"),
            ("PATH", "/job/bin:/bin"),
            ("BASH_FUNC_squeue%%", "() { \"${HODEI_SLURM_DIR}\"/bin/squeue; }"),
        ];
        let all = without_job_commands(all.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        assert_eq!(Environment::portable(all).sent, [("PATH".to_owned(), "/bin".to_owned())].into());
    }

    #[test]
    fn a_script_that_names_a_shell_is_left_to_the_agent() {
        let script = |content: &str| Script { interpreter: None, content: content.to_owned() };
        assert_eq!(wrap_script(script("#!/bin/sh\nmake"), "umask 077; "), script("#!/bin/sh\numask 077; make"));
    }
}
