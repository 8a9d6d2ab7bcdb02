//! A job with reported progress, and a job with each mark.

use hodei_state::{
    command::{Command, MarkJob, UpdateJob},
    extensions::Extensions,
    ids::{JobId, RequestId},
    mark::Mark,
};

use crate::samples::{ADMIN, History, level_3::submit};

pub(super) fn add(history: &mut History) {
    submit(history, 0x8d0, None, Extensions::default());
    let extensions = Extensions::default().with(UpdateJob::PROGRESS, &"waiting for Ana".to_owned());
    history
        .push(ADMIN, Command::UpdateJob(Box::new(UpdateJob { job: JobId(0x8d0), extensions, ..UpdateJob::default() })));

    submit(history, 0x8d1, None, Extensions::default());
    history.push(ADMIN, mark(0x8d1, Mark::Succeeded));

    submit(history, 0x8d2, None, Extensions::default());
    history.push(ADMIN, mark(0x8d2, Mark::Failed).at_most_once(RequestId(0x8d)));
}

fn mark(job: u128, mark: Mark) -> Command {
    let reason = "reviewed".to_owned();
    Command::MarkJob(Box::new(MarkJob { job: JobId(job), mark, reason, extensions: Extensions::default() }))
}
