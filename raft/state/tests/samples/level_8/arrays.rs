//! An array with two prepared tasks, one of them held, and a job that waits for it by its name.

use hodei_state::{
    array::{TaskNumbers, TaskSet, task_id},
    command::{Command, Submission, SubmitJob},
    extensions::Extensions,
    ids::JobId,
    spec::JobSpec,
};

use crate::samples::{ADMIN, History, full_spec};

pub(super) fn add(history: &mut History) {
    let array = JobId(0x800);
    let tasks = TaskSet { numbers: vec![TaskNumbers { first: 1, step: 1, count: 4 }], ..TaskSet::default() };
    history.push(ADMIN, Submission { tasks: Some(tasks), ..submission(array) }.into_command());

    for number in [2, 4] {
        history.push(ADMIN, Command::PrepareTask { array, number, extensions: Extensions::default() });
    }
    history.push(ADMIN, Command::HoldJob { job: task_id(array, 4), extensions: Extensions::default() });

    history.push(ADMIN, Submission { after_same_name: true, ..submission(JobId(0x801)) }.into_command());
}

fn submission(job: JobId) -> Submission {
    let spec = JobSpec { name: Some("sweep".to_string()), extras: None, ..full_spec(40) };
    Submission { job: SubmitJob { job, digest: [8; 32], idempotency_key: None, spec }, ..Submission::default() }
}
