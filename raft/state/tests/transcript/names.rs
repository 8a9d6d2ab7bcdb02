//! Short names for ids, both ways: `j1` is a job, `w1` a worker, `s1` a session, `t1` a token, `u1` a user, `a1` an
//! administrator, `v1` a version of a secret, `p1` a pipeline, `k1` an API key, `n1` a node.

use std::error::Error;

use hodei_state::{
    State,
    array::task_id,
    dependencies::planned_job_id,
    ids::{Caller, JobId, KeyId, PipelineId, SecretId, SessionId, TokenId, UserId, WorkerId},
    registry::SessionRef,
};

const PREFIXES: [(char, u128); 9] = [
    ('j', 0x0199_a1b2_0001_7000_8000_0000_0000_0000),
    ('w', 0x0199_a1b2_0002_7000_8000_0000_0000_0000),
    ('s', 0x0199_a1b2_0003_7000_8000_0000_0000_0000),
    ('t', 0x0199_a1b2_0004_7000_8000_0000_0000_0000),
    ('u', 0x0199_a1b2_0005_7000_8000_0000_0000_0000),
    ('a', 0x0199_a1b2_0006_7000_8000_0000_0000_0000),
    ('v', 0x0199_a1b2_0007_7000_8000_0000_0000_0000),
    ('p', 0x0199_a1b2_0008_7000_8000_0000_0000_0000),
    ('k', 0x0199_a1b2_0009_7000_8000_0000_0000_0000),
];

/// The number of a name: `j12` → 12.
fn number(name: &str, kind: char) -> Result<u64, Box<dyn Error>> {
    let digits = name.strip_prefix(kind).ok_or_else(|| format!("expected a name such as {kind}1, not {name}"))?;
    Ok(u64::from_str_radix(digits, 16)?)
}

/// The id of a name. Numbers are hexadecimal, so that they show in suffixes.
pub(super) fn id(name: &str, kind: char) -> Result<u128, Box<dyn Error>> {
    let prefix = PREFIXES.iter().find(|(of, _)| *of == kind).ok_or("no such kind of id")?.1;
    Ok(prefix | u128::from(number(name, kind)?))
}

/// `j1`, or `j1.7` for task 7 of an array, or `p1.build` for a job of a pipeline file.
pub(super) fn job(name: &str) -> Result<JobId, Box<dyn Error>> {
    match name.split_once('.') {
        Some((run, job)) if run.starts_with('p') => Ok(planned_job_id(pipeline(run)?, job)),
        Some((array, number)) => Ok(task_id(JobId(id(array, 'j')?), number.parse()?)),
        None => id(name, 'j').map(JobId),
    }
}

pub(super) fn worker(name: &str) -> Result<WorkerId, Box<dyn Error>> {
    id(name, 'w').map(WorkerId)
}

pub(super) fn session(name: &str) -> Result<SessionId, Box<dyn Error>> {
    id(name, 's').map(SessionId)
}

pub(super) fn token(name: &str) -> Result<TokenId, Box<dyn Error>> {
    // The token of a pool's worker has the worker's id.
    id(name, if name.starts_with('w') { 'w' } else { 't' }).map(TokenId)
}

pub(super) fn secret(name: &str) -> Result<SecretId, Box<dyn Error>> {
    id(name, 'v').map(SecretId)
}

pub(super) fn pipeline(name: &str) -> Result<PipelineId, Box<dyn Error>> {
    id(name, 'p').map(PipelineId)
}

pub(super) fn key(name: &str) -> Result<KeyId, Box<dyn Error>> {
    id(name, 'k').map(KeyId)
}

pub(super) fn node(name: &str) -> Result<u64, Box<dyn Error>> {
    number(name, 'n')
}

pub(super) fn caller(name: &str) -> Result<Caller, Box<dyn Error>> {
    match name.chars().next() {
        Some('n') => node(name).map(Caller::Node),
        Some('w') => worker(name).map(Caller::Agent),
        Some('u') => id(name, 'u').map(|id| Caller::User(UserId(id))),
        Some('a') => id(name, 'a').map(|id| Caller::Admin(UserId(id))),
        _ => Err(format!("{name} is no caller").into()),
    }
}

/// `w1/s1`.
pub(super) fn session_ref(name: &str) -> Result<SessionRef, Box<dyn Error>> {
    let (of, within) = name.split_once('/').ok_or("expected WORKER/SESSION")?;
    Ok(SessionRef { worker: worker(of)?, session: session(within)? })
}

/// Puts `j1.7` in place of the shortened ids of tasks, and `p1.build` in place of those of the jobs `build` and `test`.
pub(super) fn name_tasks(text: String, state: &State) -> String {
    let planned = (1..=3).flat_map(|run| ["build", "test"].map(|job| format!("p{run}.{job}")));
    let text = planned.fold(text, |text, name| text.replace(&shorten(&job(&name).expect("a name").to_string()), &name));
    state.arrays().fold(text, |text, array| {
        (0..array.next_position).filter_map(|position| array.number(position)).fold(text, |text, number| {
            let name = format!("{}.{number}", shorten(&array.job.to_string()));
            text.replace(&shorten(&task_id(array.job, number).to_string()), &name)
        })
    })
}

/// Puts names in place of ids. A UUID is 36 characters; ours have a known beginning.
pub(super) fn shorten(text: &str) -> String {
    let mut shown = String::new();
    let mut rest = text;
    while let Some(at) = rest.find("0199a1b2-000") {
        let (before, from) = rest.split_at(at);
        shown.push_str(before);
        let uuid = &from[..36];
        let kind = PREFIXES[usize::from(from.as_bytes()[12] - b'1')].0;
        let number = u64::from_str_radix(&uuid.replace('-', "")[17..], 16).expect("hex digits");
        shown.push_str(&format!("{kind}{number:x}"));
        rest = &from[36..];
    }
    shown + rest
}
