//! `job attach`.

use hodei_proto::v1::Attended;

use super::session::{InputMode, Session, rules::Role, terminal};
use crate::{
    Global,
    commands::{
        job::{
            job_help,
            output::follow::{Follower, OutputSelection},
            status::get::get,
            submission::run::{follow_output, run_session, wait_until_started},
        },
        signals::Signals,
    },
    exit::{CommandResult, Failure},
};

/// Attach to the terminal of a running job.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Type Enter and then ~. to cancel the job, or Enter and then ~d to detach and leave it running.\n\nExample:\n  hodei-node job run -it -- bash\n  hodei-node job attach last"
)]
pub struct Args {
    #[arg(value_name = "ID", help = job_help!())]
    job: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        terminal::check()?;
        let client = global.client()?;
        let job = get(&client, &self.job, false).await?;
        let id = job.id;

        let Some(Attended { input, tty: true, .. }) = job.spec.and_then(|spec| spec.attended) else {
            let message =
                format!("job: expected a job with a terminal; `hodei-node job logs -f {id}` follows its output");
            return Err(Failure::bad_input(message).with_field("job"));
        };

        // The terminal of a gang belongs to its rank 0.
        let terminal_job = if job.array.is_some() { wait_until_started(&client, &id).await?.id } else { id.clone() };
        if std::env::var("HODEI_JOB_ID").is_ok_and(|own_id| own_id == terminal_job) {
            return Err(
                Failure::bad_input("job: cannot attach to the job in which this command runs").with_field("job")
            );
        }

        let mut session = Session::begin(Role::Guest, InputMode { input, tty: true }, Some(Signals::listen()?))?;

        // Replay the last screen of output, which may hold a prompt. The output may also hold old terminal queries,
        // such as for the cursor position. Strip them, so that the local terminal does not answer them.
        let tail = terminal::size().rows.max(1).into();
        let mut follower =
            Follower::new(&client, OutputSelection { job: terminal_job, tail, ..OutputSelection::default() });
        terminal::ignore_queries(true);
        tokio::select! {
            // Ignore errors here: following the job below reports them.
            _ = follower.run() => {}
            code = session.wait_until_left() => return Ok(code),
        }

        // Follow the live output. Keep stripping queries unless the job reads our stdin, where the answers arrive.
        terminal::ignore_queries(!input);
        follower.follow();
        run_session(&client, &id, follow_output(&client, &mut follower, &id), session).await.map(|end| end.exit)
    }
}
