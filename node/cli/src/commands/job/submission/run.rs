//! `job run`.

use std::{
    future::pending,
    path::{Path, PathBuf},
    time,
};

use futures::{FutureExt as _, future::Fuse};
use hodei_api_types::convert::interactive;
use hodei_common::retry::Backoff;
use hodei_proto::v1::{
    Attended, GetSchedulingDecisionRequest, Job, JobSpec, JobState, SubmitJobRequest, TerminalSize, command,
};
use tokio::time::{sleep, timeout};

use super::{
    array,
    file::LocalJob,
    file_hint::{Content, Verb},
    options::{Options, Stdin, attach_uploads},
    submit::submit,
};
use crate::{
    Global,
    client::Client,
    commands::{
        job::{
            control::cancel::cancel,
            interactive::session::{
                InputMode, Session, SessionAction,
                input::{InputLink, LinkEvent},
                rules::{Event, Reaction, Role},
                shepherd::Shepherd,
                terminal,
            },
            output::{
                follow::{FollowEnd, Follower, OutputSelection},
                service,
            },
            selector,
            status::{
                ending::{self, exit_code},
                explain::pending_reason_text,
                failed_tasks,
                get::get_with_retries,
                show,
                wait::wait_until_ended,
            },
            task_of,
        },
        signals::Signals,
        slurm::sbatch::script::ignored_directives_warning,
        transfer::{
            Owner,
            fetch::{Fetch, has_outputs},
        },
    },
    exit::{CommandResult, Failure, code},
    output::{self, Format},
};

/// How long to try to cancel a job whose submission was interrupted.
const CANCEL_TIMEOUT: time::Duration = time::Duration::from_secs(2);
/// How long to wait, on detaching, for earlier keystrokes to reach the job.
const INPUT_FLUSH_TIMEOUT: time::Duration = time::Duration::from_millis(500);
/// How long a job may be pending before the reason is printed.
const PENDING_NOTICE_DELAY: time::Duration = time::Duration::from_secs(2);
const START_POLL_BACKOFF: Backoff = Backoff::new(time::Duration::from_millis(50), time::Duration::from_secs(2));

/// Run a job and show its output until it ends; Ctrl-C cancels it.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The command exits with the job's exit code.\nWith -it, type Enter and then ~. to cancel the job, or Enter and then ~d to detach; `job attach` reattaches.\n\nExample:\n  hodei-node job run --timeout 10m -- make test\n  hodei-node job run --send . --output-file 'dist/*' --fetch out -- make dist\n  hodei-node job run --send . -f job.toml\n  hodei-node job run -it --image debian:12 -- bash\n  gzip -dc dump.gz | hodei-node job run -i -- psql"
)]
pub struct Args {
    /// A job file in TOML, YAML or JSON; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Forward stdin to the job; the job is then never retried
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a TTY, for example for a shell
    #[arg(short, long)]
    tty: bool,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    fetch: Fetch,
    /// The command and its arguments. No shell is involved; for pipes or variables, use sh -c '…'
    #[arg(last = true, value_name = "CMD", required_unless_present = "file")]
    command: Vec<String>,
}

impl Args {
    pub async fn run(mut self, global: &Global) -> CommandResult {
        let mut mode = InputMode { input: self.interactive, tty: self.tty };
        if mode.tty {
            terminal::check()?;
        }
        let reads_file_from_stdin = self.file.as_ref().is_some_and(|file| file.as_os_str() == "-");
        if mode.input && reads_file_from_stdin {
            return Err(
                Failure::bad_input("--file: expected a path, because --interactive needs stdin").with_field("--file")
            );
        }

        let job = self.file.as_deref().map(read_job).transpose()?.unwrap_or_default();
        let file = self.options.adopt(job)?;
        self.options.read_env_files()?;
        output::warn(ignored_directives_warning(&self.command).as_slice());
        self.options.inherit(global).await?;
        if mode == InputMode::NONE && !reads_file_from_stdin {
            self.options.stdin = Stdin::Sendable;
        }

        let uploads = self.options.uploads.clone();
        let mut request = self.options.submission(file, self.command)?;
        self.fetch.check(request.spec.as_ref().is_some_and(has_outputs))?;
        if let Some(spec) = &mut request.spec {
            // --here may have decided to forward stdin.
            mode.input |= spec.attended.as_ref().is_some_and(|interactive| interactive.input);
            make_interactive(spec, mode)?;
        }

        let client = global.client()?;
        let mut submission = SubmitJobRequest { job: Some(request), ..SubmitJobRequest::default() };
        let check = super::submit::check(&client, &submission);
        let digests = uploads.upload_after(check, &client, self.fetch.directory(), global.output).await?;
        let request = submission.job.get_or_insert_default();
        attach_uploads(request, &digests);

        let unsent_tip = request.spec.as_ref().and_then(|spec| unsent_program_tip(spec, Path::new(".")));
        let notes = if global.output == Format::Quiet { Notes::WithoutId } else { Notes::All };
        let Some(job) = OwnJob::submit(&client, submission, None).await? else { return Ok(ending::CANCELLED) };
        let id = job.id.clone();
        let end = job.follow(&client, mode, notes).await?;
        if let Some(tip) = unsent_tip.filter(|_| end.is_program_missing) {
            output::note(format_args!("tip: {tip}"));
        }

        // Download the results only if the job has ended.
        if end.state.is_none() {
            self.fetch.report_skipped(&Owner::Job(id));
            return Ok(end.exit);
        }
        self.fetch.download_after_exit(&client, &Owner::Job(id), end.exit, global.output).await
    }
}

/// Explains how a job gets its program, if that is a file in `directory` and the job has no files from this machine.
fn unsent_program_tip(spec: &JobSpec, directory: &Path) -> Option<String> {
    let command::Kind::Shell(shell) = spec.command.as_ref()?.kind.as_ref()? else { return None };
    let program = Path::new(&shell.cmd);
    let has_uploads = spec.files.as_ref().is_some_and(|files| !files.bundles.is_empty());
    if has_uploads || !spec.working_directory.is_empty() || program.is_absolute() || !directory.join(program).is_file()
    {
        return None;
    }

    let name = show::shell_word(&shell.cmd);
    let as_path = if shell.cmd.contains('/') { String::new() } else { format!(", and run it as ./{name}") };
    Some(format!(
        "{name} was not sent with the job; add --send or --input-file, or --here on a shared file system{as_path}"
    ))
}

/// Reads a job file, and rejects the keys whose flags only `job submit` has.
fn read_job(path: &Path) -> Result<LocalJob, Failure> {
    let job = LocalJob::read(path, Verb::Run)?;
    let key = match (job.keys.hold, &job.keys.pipeline) {
        (Some(true), _) => "hold",
        (_, Some(_)) => "pipeline",
        _ => return Ok(job),
    };

    let tip = Content::Job.tip(path, Verb::Submit);
    Err(Failure::bad_input(format!("{key}: only `job submit` takes this key\n{tip}")).with_field(key))
}

/// Which notes are printed in addition to a job's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notes {
    All,
    WithoutId,
    /// Omits both the job's id and the rank before each line.
    Minimal,
}

/// Configures a spec to use the user's stdin or terminal, as far as `mode` asks for them.
pub fn make_interactive(spec: &mut JobSpec, mode: InputMode) -> Result<(), Failure> {
    if mode != InputMode::NONE {
        let keep = spec.attended.as_ref().map_or(0, |attended| attended.keep_on_failure_ms);
        spec.attended = Some(interactive_options(mode, keep));
        interactive::prepare(&mut spec.clone())
            .map_err(|bad| Failure::bad_input(bad.to_string()).with_field(bad.field))?;
    }
    Ok(())
}

/// A job that this process has submitted. A signal cancels it.
pub struct OwnJob {
    pub id: String,
    /// Whether the idempotency key has matched an existing job.
    existed: bool,
    is_gang: bool,
    is_array: bool,
    signals: Signals,
    shepherd: Option<Shepherd>,
}

impl OwnJob {
    /// Returns `None` if a signal has interrupted the submission.
    pub async fn submit(
        client: &Client,
        submission: SubmitJobRequest,
        shepherd: Option<Shepherd>,
    ) -> Result<Option<Self>, Failure> {
        let id = submission.job.as_ref().map_or_default(|job| job.id.clone());
        let spec = submission.job.as_ref().and_then(|job| job.spec.as_ref());
        let is_gang = spec.is_some_and(|spec| spec.machines > 0);
        let is_array = spec.is_some_and(|spec| spec.array.is_some());

        let mut signals = Signals::listen()?;
        let answer = tokio::select! {
            answer = submit(client, submission) => answer,
            _ = signals.next() => {
                let cancelling = cancel(client, &id, "interrupted");
                cancel_interrupted_submission(&format!("job {id}"), cancelling, &mut signals).await;
                return Ok(None);
            }
        };

        match answer {
            Ok(answer) => {
                let existed = answer.id != id;
                Ok(Some(Self { id: answer.id, existed, is_gang, is_array, signals, shepherd }))
            }
            Err(failure) => {
                // The shepherd has work to do only if the job may exist.
                if let Some(shepherd) = shepherd.filter(|_| failure.exit != code::UNKNOWN) {
                    shepherd.dismiss();
                }
                Err(failure)
            }
        }
    }

    /// Relays the job's input and output until it ends.
    pub async fn follow(self, client: &Client, mut mode: InputMode, notes: Notes) -> Result<SessionEnd, Failure> {
        let Self { id, existed, is_gang, is_array, signals, shepherd } = self;
        if notes == Notes::All {
            output::note(format_args!("hodei: job {id}"));
        }
        if existed && mode.input && !mode.tty {
            output::note("hodei: warning: the job with this idempotency key already has its input; stdin is ignored");
            mode = InputMode::NONE;
        }

        let begin = |mode| Session::begin(Role::Owner, mode, Some(signals))?.with_shepherd(shepherd);
        if is_gang && mode != InputMode::NONE {
            run_session(client, &id, follow_first_rank(client, &id), begin(mode)?).await
        } else if is_gang || is_array {
            run_session(client, &id, follow_array(client, &id, is_gang, notes), begin(InputMode::NONE)?).await
        } else {
            let selection = OutputSelection { job: id.clone(), follow: true, ..OutputSelection::default() };
            let mut follower = Follower::new(client, selection);
            run_session(client, &id, follow_output(client, &mut follower, &id), begin(mode)?).await
        }
    }

    /// Waits until the job runs or has ended, and then leaves it alone. Returns `None` if a signal has cancelled it.
    pub async fn leave_when_started(mut self, client: &Client, name: &str) -> Result<Option<Job>, Failure> {
        let job = tokio::select! {
            job = wait_until_started(client, &self.id) => job?,
            _ = self.signals.next() => {
                let cancelling = cancel(client, &self.id, "interrupted");
                cancel_interrupted_submission(name, cancelling, &mut self.signals).await;
                return Ok(None);
            }
        };

        if let Some(shepherd) = self.shepherd {
            shepherd.dismiss();
        }
        Ok(Some(job))
    }
}

/// Prints the output of an array or a gang until it ends, and then lists its failed tasks. If a gang stays pending,
/// also prints the reason.
async fn follow_array(client: &Client, id: &str, is_gang: bool, notes: Notes) -> Result<FollowEnd, Failure> {
    let is_bare = notes == Notes::Minimal;
    let job = tokio::select! {
        job = array::follow_tasks(client, id, is_bare) => job?,
        never = print_pending_reason(client, id).then(|()| pending()), if is_gang => return never,
    };

    if lists_failures(&job, notes) {
        for note in failed_tasks::notes(client, &job, None).await {
            output::note(note);
        }
    }
    Ok(FollowEnd::Ended(Box::new(job)))
}

/// A step of `srun` names its failed tasks itself, and the gang's ranks would be mistaken for those of MPI.
fn lists_failures(job: &Job, notes: Notes) -> bool {
    notes != Notes::Minimal || job.reason.as_ref().is_none_or(|reason| reason.kind != "exited")
}

/// Prints the output of an interactive gang's rank 0, and waits until the whole gang has ended.
async fn follow_first_rank(client: &Client, gang: &str) -> Result<FollowEnd, Failure> {
    let first = wait_until_started(client, gang).await?;
    if first.attempt > 0 {
        let selection = OutputSelection { job: first.id, follow: true, ..OutputSelection::default() };
        follow_output(client, &mut Follower::new(client, selection), gang).await?;
    }
    wait_for_end(client, gang).await
}

/// Waits until a job runs or has ended, and says why if it stays pending. Returns the job, or rank 0 of a gang that has
/// started.
pub async fn wait_until_started(client: &Client, id: &str) -> Result<Job, Failure> {
    let polling = async {
        let mut backoff = START_POLL_BACKOFF;
        loop {
            let mut job = get_with_retries(client, id).await?;
            if job.array.is_some() && job.started_at_ms > 0 {
                job = get_with_retries(client, &task_of(id, Some(0))).await?;
            }
            if job.state() == JobState::Running || ending::has_ended(&job) {
                return Ok(job);
            }
            sleep(backoff.next_delay()).await;
        }
    };

    tokio::select! {
        job = polling => job,
        never = print_pending_reason(client, id).then(|()| pending()) => never,
    }
}

async fn wait_for_end(client: &Client, job: &str) -> Result<FollowEnd, Failure> {
    let mut ended = wait_until_ended(client, vec![Job { id: job.to_owned(), ..Job::default() }]).await?;
    let job = ended.pop().ok_or_else(|| Failure::other("the node's response contains no job"))?;
    Ok(FollowEnd::Ended(Box::new(job)))
}

/// How a session has ended.
pub struct SessionEnd {
    pub exit: u8,
    /// The job's final state, or `None` if the session ended before the job did.
    state: Option<JobState>,
    /// Whether the job could not start because its program was not found.
    is_program_missing: bool,
}

impl SessionEnd {
    fn early(exit: u8) -> Self {
        Self { exit, state: None, is_program_missing: false }
    }
}

/// Describes the local stdin and terminal to the job.
fn interactive_options(mode: InputMode, keep_on_failure_ms: u64) -> Attended {
    let TerminalSize { rows, columns } = if mode.tty { terminal::size() } else { TerminalSize::default() };
    let term = if mode.tty { std::env::var("TERM").unwrap_or_default() } else { String::new() };
    Attended { input: mode.input, tty: mode.tty, term, rows, columns, keep_on_failure_ms }
}

/// Runs `following`, the future that prints the job's output, until the job ends. Meanwhile, the user may type into
/// the job, cancel it or detach. Returns the exit code for this process.
pub async fn run_session(
    client: &Client,
    job: &str,
    following: impl Future<Output = Result<FollowEnd, Failure>>,
    mut session: Session,
) -> Result<SessionEnd, Failure> {
    let mode = session.mode();
    let mut link = InputLink::new(client, job, mode != InputMode::NONE);
    // The cancel request in flight. It never resolves until the user cancels the job.
    let cancelling = Fuse::terminated();
    let has_shepherd = session.has_shepherd();
    let following = async {
        match following.await {
            // Exiting would cancel the job, which may write its results elsewhere.
            Err(failure) if has_shepherd => {
                output::note(format_args!("hodei: {failure}; waiting for the job to end, Ctrl-C cancels it"));
                wait_for_end(client, job).await.map(|_| FollowEnd::Printed)
            }
            followed => followed,
        }
    };
    tokio::pin!(following, cancelling);

    let followed = loop {
        // Relay input until an event needs a reaction.
        let (event, reaction) = tokio::select! {
            followed = &mut following => break followed,
            Err(failure) = &mut cancelling => {
                output::note(format_args!("hodei: cannot cancel: {failure}"));
                continue;
            }
            next = session.next(link.has_capacity()) => match next {
                SessionAction::React(event, reaction) => (event, reaction),
                SessionAction::Send(message) => {
                    link.send(message);
                    continue;
                }
            },
            link_event = link.next() => match link_event {
                LinkEvent::Acknowledged => continue,
                LinkEvent::Connected => {
                    session.start_input()?;
                    for message in session.initial_messages() {
                        link.send(message);
                    }
                    continue;
                }
                LinkEvent::Ended(event, reason) => {
                    let reaction = session.handle(event);
                    if !reason.is_empty() {
                        output::note(format_args!("hodei: {reason}; this window only shows the output"));
                    }
                    (event, reaction)
                }
            },
        };

        match reaction {
            Reaction::Continue | Reaction::SendEof | Reaction::Watch => {}
            Reaction::Cancel => {
                // After `~.`, the cursor is in the middle of a line, and the user has not pressed Ctrl-C yet.
                let (newline, again) = if event == Event::Stop { ("\n", "") } else { ("", " again") };
                output::note_lines(format_args!(
                    "{newline}hodei: cancelling the job; press Ctrl-C{again} to stop waiting"
                ));
                cancelling.set(cancel(client, job, "interrupted").fuse());
            }
            Reaction::Leave(code) if event == Event::Detach => {
                let _ = timeout(INPUT_FLUSH_TIMEOUT, link.flush()).await;
                output::note_lines(format_args!(
                    "\nhodei: the job keeps running; `hodei-node job attach {job}` reattaches"
                ));
                return Ok(SessionEnd::early(code));
            }
            Reaction::Leave(code) => return Ok(SessionEnd::early(code)),
        }
    };

    if followed.is_ok() {
        session.dismiss_shepherd();
    }

    // Restore the terminal before printing.
    drop(session);
    if followed.is_err() && !has_shepherd {
        let caveat = if mode.input && !mode.tty { ", and fails unless it has received all of its input" } else { "" };
        output::note(format_args!("hodei: job {job} keeps running{caveat}"));
    }

    Ok(report_end(client, followed?).await)
}

/// Prints how the job has ended, unless its exit code says it all.
async fn report_end(client: &Client, followed: FollowEnd) -> SessionEnd {
    let FollowEnd::Ended(job) = followed else { return SessionEnd::early(code::FAILURE) };
    if let Some(reason) = show::end_note(job.reason.as_ref()) {
        output::note(format_args!("hodei: {reason}"));
    }
    service::note_exits(client, &job).await;

    let is_program_missing = job.reason.as_ref().is_some_and(|reason| reason.cause == "not_found");
    SessionEnd { exit: exit_code(&job), state: Some(job.state()), is_program_missing }
}

/// Tries to cancel a submission that a signal has interrupted, and that may or may not have taken effect.
pub async fn cancel_interrupted_submission<T>(
    subject: &str,
    cancelling: impl Future<Output = Result<T, Failure>>,
    signals: &mut Signals,
) {
    let cancelled = tokio::select! {
        cancelled = cancelling => cancelled,
        _ = signals.next() => Err(Failure::other("interrupted")),
        () = sleep(CANCEL_TIMEOUT) => Err(Failure::other("the cluster does not answer")),
    };

    match cancelled {
        Ok(_) => output::note(format_args!("hodei: {subject} is cancelled")),
        Err(failure) if failure.code.starts_with("unknown_") => output::note("hodei: nothing was submitted"),
        Err(failure) => {
            output::note(format_args!("hodei: {subject} may have been submitted, and is not cancelled: {failure}"));
        }
    }
}

/// Prints a job's output, and the reason if the job stays pending. If stdout is closed, the job continues, and this
/// waits for its end without printing.
pub async fn follow_output(client: &Client, follower: &mut Follower<'_>, job: &str) -> Result<FollowEnd, Failure> {
    let pending_notice = async {
        print_pending_reason(client, job).await;
        pending::<Result<FollowEnd, Failure>>().await
    };
    tokio::select! {
        followed = follower.run() => followed,
        never = pending_notice => never,
        () = output::reader_gone() => {
            output::note("hodei: stdout is closed; waiting for the job to end, Ctrl-C cancels it");
            wait_for_end(client, job).await
        }
    }
}

/// Prints why the job is pending, if it still is after [`PENDING_NOTICE_DELAY`].
async fn print_pending_reason(client: &Client, job: &str) {
    sleep(PENDING_NOTICE_DELAY).await;

    let request = GetSchedulingDecisionRequest { job: selector(job), spec: None };
    // Ignore errors: the follower reports an outage.
    if let Ok(answer) = client.read(&request).await
        && answer.standing == "pending"
    {
        let mut reason = pending_reason_text(&answer);
        if let Some(pool) = answer.pools.iter().find(|pool| answer.blocker == "not_made" && !pool.failure.is_empty()) {
            reason = format!("{reason}: {}: {}", pool.failure, pool.message);
        }
        output::note(format_args!("hodei: the job waits: {reason} (`hodei-node job explain {job}` says more)"));
    }
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::{Command, Reason, Shell};

    use super::*;

    #[test]
    fn srun_lists_ranks_only_if_its_step_cannot_explain_the_end() {
        let ended =
            |kind: &str| Job { reason: Some(Reason { kind: kind.to_owned(), ..Reason::default() }), ..Job::default() };
        assert!(!lists_failures(&ended("exited"), Notes::Minimal));
        assert!(lists_failures(&ended("worker_lost"), Notes::Minimal));
        assert!(lists_failures(&ended("exited"), Notes::All));
    }

    #[test]
    fn a_local_program_that_was_not_sent_gets_a_tip() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("train.sh"), "").unwrap();
        let spec = |program: &str| {
            let shell = Shell { cmd: program.to_owned(), args: Vec::new() };
            JobSpec { command: Some(Command { kind: Some(command::Kind::Shell(shell)) }), ..JobSpec::default() }
        };
        let tip = |spec: JobSpec| unsent_program_tip(&spec, directory.path());

        assert!(tip(spec("./train.sh")).unwrap().contains("--send or --input-file, or --here"));
        assert!(tip(spec("train.sh")).unwrap().ends_with("run it as ./train.sh"));
        assert_eq!(tip(spec("./other.sh")), None);
        assert_eq!(tip(JobSpec { working_directory: "/shared".to_owned(), ..spec("./train.sh") }), None);
    }
}
