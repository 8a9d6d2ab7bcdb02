//! Resolves a job's command and working directory to the [`Image`] that the watchdog executes.

use std::{
    ffi::CString,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use hodei_proto::v1::{self, command::Kind};

use super::{Plan, user::access_as};
use crate::{
    attempts::{executor::script, files},
    host::{
        job_dir::{self, JobDir, User},
        slow_mounts,
    },
    process::{
        account::Account,
        lookup,
        owners::ACCOUNT_ADVICE,
        spawn::{FORK_LOCK, Image, c_string},
        start_error::StartError,
        terminal::{interactive, program::with_path_search},
    },
    slurm,
};

impl Plan {
    /// Checks that this machine has the job's account, home directory, working directory and program. Blocking.
    pub fn check_machine(&self) -> Result<(), StartError> {
        let user = self.user()?;
        let ids = user.as_ref().map(|user| &user.ids);
        let dir = access_as(ids, || self.working_directory(user.as_ref()))?;

        let path = self.environment(user.as_ref()).remove("PATH").unwrap_or_default();
        let find = |name: &str| access_as(ids, || lookup::program(name, &path, &dir, ids));
        let program = match self.job.spec.command.as_ref().and_then(|command| command.kind.as_ref()) {
            Some(Kind::Shell(shell)) => shell.cmd.clone(),
            Some(Kind::Script(script)) => {
                let words = script::interpreter(&script::text(script, self.has_checkpoint(), |name| find(name).ok()));
                script::without_env(&words).unwrap_or(&words).first().cloned().unwrap_or_default()
            }
            None => String::new(),
        };

        // A program inside the job's private directory cannot be checked, because that directory does not exist now.
        let is_in_private_dir =
            self.job.spec.working_directory.is_empty() && program.contains('/') && !program.starts_with('/');
        if is_in_private_dir || program.is_empty() { Ok(()) } else { find(&program).map(drop) }
    }

    pub(super) fn image(&self, user: Option<&Account>) -> Result<Image, StartError> {
        let ids = user.map(|user| &user.ids);
        let dir = access_as(ids, || self.working_directory(user))?;
        let env = self.environment(user);
        let path = env.get("PATH").map_or("", String::as_str);
        let (program, arguments) = self.command_line(path, &dir, ids)?;

        let (program, arguments) = self.wrap_command(program, arguments).map_err(|error| exec_error(&error))?;
        let environment: io::Result<_> = env.iter().map(|(name, value)| c_string(format!("{name}={value}"))).collect();
        let environment = environment.map_err(|error| exec_error(&error))?;
        let directory = c_string(dir).map_err(|error| exec_error(&error))?;
        Ok(Image { program, arguments, environment, directory, user: ids.cloned() })
    }

    /// Resolves the job's command to a program and its arguments, given the job's `PATH` and working directory. A
    /// script is written to the private directory.
    fn command_line(&self, path: &str, dir: &Path, ids: Option<&User>) -> Result<(CString, Vec<CString>), StartError> {
        let kind = self.job.spec.command.as_ref().and_then(|command| command.kind.as_ref());
        let find = |name: &str, path: &str| access_as(ids, || lookup::program(name, path, dir, ids));

        let (program, arguments): (_, io::Result<Vec<CString>>) = match kind {
            Some(Kind::Shell(shell)) if !shell.cmd.is_empty() => {
                let program = find(&shell.cmd, path)?;
                let arguments = [&shell.cmd].into_iter().chain(&shell.args);
                if slurm::is_single_task(&self.job.spec.env) {
                    let command = [c_string(&program)].into_iter().chain(arguments.map(c_string));
                    slurm::main_process(&self.write_script("", ids)?, command)
                } else {
                    (program, arguments.map(c_string).collect())
                }
            }
            Some(Kind::Script(script)) if self.attempt_options().batch.is_some() => {
                slurm::main_process(&self.write_script(&script.content, ids)?, [])
            }
            Some(Kind::Script(script)) => {
                let text = script::text(script, self.has_checkpoint(), |name| {
                    find(name, path).ok().filter(|found| found.is_absolute())
                });
                let file = self.write_script(script::file(script, &text), ids)?;

                // The program is the interpreter in the script's `#!` line, and the script file is its last argument.
                let shebang = script::interpreter(&text);
                let interpreter =
                    shebang.first().ok_or_else(|| StartError::not_found("the script names no interpreter"))?;
                let empty_path = "";
                let (program, words) = match (find(interpreter, empty_path), script::without_env(&shebang)) {
                    (Ok(program), _) => (program, &shebang[..]),
                    // The line starts with `env`, which the image lacks. Search PATH for the next word instead.
                    (Err(_), Some(after_env)) => (find(&after_env[0], path)?, after_env),
                    (Err(error), None) => return Err(error),
                };
                (program, words.iter().map(c_string).chain([c_string(&file)]).collect())
            }
            _ => return Err(StartError::other("the job names no command")),
        };

        let program = c_string(program).map_err(|error| exec_error(&error))?;
        let arguments = arguments.map_err(|error| exec_error(&error))?;
        Ok((program, arguments))
    }

    /// Wraps the command line in a helper process if necessary: [`interactive`] for an interactive job, or
    /// [`with_path_search`] for a program whose path is not resolved yet.
    fn wrap_command(&self, program: CString, arguments: Vec<CString>) -> io::Result<(CString, Vec<CString>)> {
        let Some(attended) = &self.job.spec.attended else {
            return if program.as_bytes().contains(&b'/') {
                Ok((program, arguments))
            } else {
                with_path_search(program, arguments)
            };
        };

        let v1::Attended { input, tty, term, rows, columns, keep_on_failure_ms } = attended.clone();
        let settings = interactive::Settings {
            private: self.dirs.private.clone(),
            agent: nix::unistd::geteuid().as_raw(),
            input,
            terminal: tty.then_some((term, rows, columns)),
            is_launcher: self.has_slurm_member(),
            keep: Duration::from_millis(keep_on_failure_ms),
            timeout: (self.job.spec.timeout_ms > 0).then(|| Duration::from_millis(self.job.spec.timeout_ms)),
        };
        let settings = serde_json::to_string(&settings).map_err(io::Error::other)?;

        let words = [c_string("hodei-agent")?, c_string(interactive::COMMAND)?, c_string(settings)?, program];
        Ok((c"/proc/self/exe".to_owned(), words.into_iter().chain(arguments).collect()))
    }

    pub(super) fn has_slurm_member(&self) -> bool {
        self.attempt_options().batch.is_some() || slurm::is_single_task(&self.job.spec.env)
    }

    fn has_checkpoint(&self) -> bool {
        self.job.spec.files.as_ref().is_some_and(|files| !files.checkpoint.is_empty())
    }

    fn write_script(&self, text: &str, user: Option<&User>) -> Result<PathBuf, StartError> {
        let _fork_guard = FORK_LOCK.lock();
        match JobDir::open(&self.dirs.private).and_then(|dir| dir.write_new(job_dir::SCRIPT, text.as_bytes(), user)) {
            Ok(()) => Ok(self.dirs.private.join(job_dir::SCRIPT)),
            // Another process of the job's user has created the file. Fail only this job. Reporting a resource
            // shortage, as for other errors, would stop the worker from accepting any job for a while.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(StartError::io("script", &error)),
            Err(error) => Err(StartError::shortage("script", &error)),
        }
    }

    /// Returns the job's working directory. It is checked here, because a failed start would not show whether the
    /// directory or the program is missing. "Permission denied" passes the check, because a FUSE mount may be
    /// accessible to the job's processes but not to the agent.
    fn working_directory(&self, user: Option<&Account>) -> Result<PathBuf, StartError> {
        let requested = self.job.spec.working_directory.as_str();
        if requested.is_empty() {
            return Ok(self.image_directory(user).unwrap_or_else(|| self.dirs.private.join(job_dir::FOLDER)));
        }

        let dir = Path::new(requested);
        let invalid = |error: &str| StartError::no_directory(format!("working directory {requested}: {error}"));
        let found = slow_mounts::metadata(dir);
        if let Some(user) = user.filter(|user| user.is_generated)
            && match &found {
                Ok(meta) => meta.is_dir() && !lookup::may_enter(dir, Some(&user.ids)),
                Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
            }
        {
            let name = &user.login.name;
            return Err(StartError::not_permitted(format!(
                "working directory {requested}: {name} cannot enter it; {ACCOUNT_ADVICE}"
            )));
        }

        match found {
            Ok(meta) if meta.is_dir() && dir.is_absolute() => Ok(dir.to_owned()),
            Ok(_) if dir.is_absolute() => Err(invalid("not a directory")),
            Ok(_) => Err(invalid("not an absolute path")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(invalid("does not exist")),
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Err(invalid("not a directory")),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && dir.is_absolute() => Ok(dir.to_owned()),
            Err(error) => Err(StartError::io(&format!("working directory {requested}"), &error)),
        }
    }

    /// The image's working directory, if the job keeps it: the job has no files, and its user can enter the directory.
    fn image_directory(&self, user: Option<&Account>) -> Option<PathBuf> {
        let dir = self.settings.container.as_ref()?.directory.as_ref()?;
        let is_kept = files::of(&self.job.spec).is_none() && lookup::may_enter(dir, user.map(|user| &user.ids));
        is_kept.then(|| dir.clone())
    }
}

fn exec_error(error: &io::Error) -> StartError {
    StartError::io("exec", error)
}
