//! Converts a job's queue, limits and start time.

use hodei_proto::v1;
use hodei_state::{
    ids::{Millis, WallTime},
    limit::Queuing,
    pipeline::Terms,
    start_time::DEFERRED,
};

use super::{
    attended, files,
    from_proto::{Bad, optional},
    to_proto::{ms, optional_ms},
};

/// What a spec may use that earlier releases would ignore.
pub const FEATURES: [&str; 5] = ["queue", "limits", "start_time", "attended", "files"];

/// Which of [`FEATURES`] a spec uses.
#[must_use]
pub fn features(spec: &v1::JobSpec) -> Vec<String> {
    let has_start = spec.start_at_ms != 0 || spec.start_within_ms.is_some();
    let has_files = files::of_spec(spec).is_some();
    let used = [!spec.queue.is_empty(), !spec.limits.is_empty(), has_start, spec.attended.is_some(), has_files];
    let used = FEATURES.into_iter().zip(used).filter(|(_, used)| *used);
    used.map(|(feature, _)| feature.to_owned()).collect()
}

/// What a spec says of its place in the queue; `None` if nothing.
///
/// # Errors
/// The first field that is wrong.
pub fn queuing(spec: &v1::JobSpec) -> Result<Option<Queuing>, Bad> {
    let start_at = u64::try_from(spec.start_at_ms).map_err(|_| Bad::new("start_at", "a time after 1970"))?;
    let queuing = Queuing {
        queue: optional(spec.queue.clone()),
        limits: spec.limits.clone(),
        start_at: (start_at > 0).then_some(WallTime(start_at)),
        start_within_ms: spec.start_within_ms,
    };
    queuing.check()?;
    Ok(Some(queuing).filter(|queuing| *queuing != Queuing::default()))
}

/// Adds to a converted job what it was submitted with.
pub fn add_queuing(wire: &mut v1::Job, terms: &Terms, submitted_at: Millis) {
    wire.start_by_ms = optional_ms(terms.start_by);
    let start_at = terms.start_at.map(|at| Millis(at.0));
    if wire.not_before_ms == ms(DEFERRED) {
        wire.not_before_ms = optional_ms(start_at);
        wire.start_by_ms = optional_ms(start_at.zip(terms.start_within()).map(|(at, within)| at.plus(within)));
    }
    let Some(spec) = &mut wire.spec else { return };
    spec.queue = terms.queue.clone().unwrap_or_default();
    spec.limits.clone_from(&terms.limits);
    spec.start_at_ms = optional_ms(start_at);
    let from = start_at.map_or(submitted_at, |at| at.max(submitted_at));
    spec.start_within_ms = terms.start_within().or(terms.start_by.map(|by| by.0.saturating_sub(from.0)));
    spec.attended = terms.attended().as_ref().map(attended::to_wire);
}

/// Checks that a new spec of a submitted job leaves its place in the queue as it is. It may say nothing of it.
///
/// # Errors
/// The first field that says something else.
pub fn check_kept(new: &v1::JobSpec, terms: Option<&Terms>, submitted_at: Millis) -> Result<(), Bad> {
    let mut job = v1::Job { spec: Some(v1::JobSpec::default()), ..v1::Job::default() };
    if let Some(terms) = terms {
        add_queuing(&mut job, terms, submitted_at);
    }
    let old = job.spec.unwrap_or_default();
    let same = [
        ("spec.queue", new.queue.is_empty() || new.queue == old.queue),
        ("spec.limits", new.limits.is_empty() || new.limits == old.limits),
        ("spec.start_at", new.start_at_ms == 0 || new.start_at_ms == old.start_at_ms),
        ("spec.start_within", new.start_within_ms.is_none() || new.start_within_ms == old.start_within_ms),
        ("spec.attended", new.attended.is_none() || new.attended == old.attended),
    ];
    match same.into_iter().find(|(_, same)| !same) {
        Some((field, _)) => Err(Bad::new(field, "the value that the job was submitted with, which cannot be changed")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_spec_keeps_the_place_in_the_queue() {
        let (submitted, start_by) = (Millis(1_000), Some(Millis(61_000)));
        let terms = Terms { queue: Some("ci".into()), limits: vec!["deploy".into()], start_by, ..Terms::default() };
        let check = |spec: v1::JobSpec| check_kept(&spec, Some(&terms), submitted).map_err(|bad| bad.to_string());
        let same = v1::JobSpec {
            queue: "ci".into(),
            limits: vec!["deploy".into()],
            start_within_ms: Some(60_000),
            ..v1::JobSpec::default()
        };
        assert_eq!((check(same.clone()), check(v1::JobSpec::default())), (Ok(()), Ok(())));
        let refused = check(v1::JobSpec { limits: vec!["other".into()], ..same }).unwrap_err();
        assert!(refused.starts_with("spec.limits"), "{refused}");
        assert!(check_kept(&v1::JobSpec { queue: "ci".into(), ..v1::JobSpec::default() }, None, submitted).is_err());
    }
}
