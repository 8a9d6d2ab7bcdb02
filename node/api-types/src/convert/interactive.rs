//! Converts the settings of interactive jobs.

use hodei_proto::v1;
use hodei_state::{
    agent,
    extensions::Extensions,
    interactive::{Interactive, Terminal},
};

use super::{
    from_proto::{self, FieldError},
    to_proto,
};

/// Extracts and validates a spec's interactive settings, if any. Also adjusts the spec: the job requires a recent
/// agent, and a job with stdin gets only one attempt, because its input cannot be replayed.
///
/// # Errors
/// A setting is invalid, or another field of the spec conflicts with an interactive job.
pub fn prepare(spec: &mut v1::JobSpec) -> Result<Option<Interactive>, FieldError> {
    let Some(wire) = &spec.attended else { return Ok(None) };

    let size = |field: &str, cells: u32| u16::try_from(cells).map_err(|_| FieldError::new(field, "at most 65535"));
    let terminal = |wire: &v1::Attended| {
        let rows = size("rows", wire.rows)?;
        let columns = size("columns", wire.columns)?;
        Ok::<_, FieldError>(Terminal { kind: wire.term.clone(), rows, columns })
    };
    let interactive = Interactive {
        has_stdin: wire.input,
        terminal: wire.tty.then(|| terminal(wire)).transpose()?,
        keep_on_failure_ms: wire.keep_on_failure_ms,
        extensions: Extensions::default(),
    };
    interactive.check()?;

    // Reject the other fields of the spec that conflict with an interactive job.
    if spec.array.is_some() {
        return Err(FieldError::new("array", "no array, because the job is interactive"));
    }
    let takes_input = interactive.has_stdin || interactive.terminal.is_some();
    if takes_input && let Some(at) = spec.secrets.iter().position(|secret| secret.env.is_empty()) {
        let expected = "the name of a variable, because stdin is reserved for the job's input";
        return Err(FieldError::new(format!("secrets[{at}].env"), expected));
    }

    let retry = spec.retry.get_or_insert_default();
    if interactive.keep_on_failure_ms > 0 && retry.failure.unwrap_or(0) > 0 {
        return Err(FieldError::new("retry.failure", "0, because the job is kept after a failure"));
    }
    if interactive.has_stdin {
        if retry.max_attempts > 1 {
            return Err(FieldError::new("retry.max_attempts", "1, because input cannot be repeated"));
        }
        retry.max_attempts = 1;
    }

    // Add the constraint that the worker's agent supports interactive jobs.
    let mut constraints = spec.constraints.drain(..).map(from_proto::constraint).collect();
    agent::require(&mut constraints, agent::INTERACTIVE);
    spec.constraints.extend(constraints.iter().map(to_proto::constraint));
    Ok(Some(interactive))
}

pub fn to_wire(interactive: &Interactive) -> v1::Attended {
    let Terminal { kind, rows, columns } = interactive.terminal.clone().unwrap_or_default();
    v1::Attended {
        input: interactive.has_stdin,
        tty: interactive.terminal.is_some(),
        term: kind,
        rows: rows.into(),
        columns: columns.into(),
        keep_on_failure_ms: interactive.keep_on_failure_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepared(attended: &v1::Attended, change: fn(&mut v1::JobSpec)) -> Result<v1::JobSpec, String> {
        let mut spec = v1::JobSpec { attended: Some(attended.clone()), ..v1::JobSpec::default() };
        change(&mut spec);
        let read = prepare(&mut spec).map_err(|bad| bad.to_string())?.expect("it was given");
        assert_eq!(to_wire(&read), *attended);
        Ok(spec)
    }

    #[test]
    fn what_cannot_go_together_is_refused() {
        let input = || v1::Attended { input: true, ..v1::Attended::default() };
        let kept = || v1::Attended { keep_on_failure_ms: 1, ..v1::Attended::default() };
        let spec = prepared(&input(), |_| {}).unwrap();
        assert_eq!((spec.retry.unwrap().max_attempts, spec.constraints.len()), (1, 1));
        assert_eq!(prepared(&kept(), |_| {}).unwrap().retry.unwrap().max_attempts, 0);
        let twice = |spec: &mut v1::JobSpec| spec.retry.get_or_insert_default().max_attempts = 2;
        assert!(prepared(&input(), twice).unwrap_err().starts_with("retry.max_attempts: expected 1"));
        let again = |spec: &mut v1::JobSpec| spec.retry.get_or_insert_default().failure = Some(1);
        assert!(prepared(&kept(), again).unwrap_err().starts_with("retry.failure: expected 0"));
        let secret = |spec: &mut v1::JobSpec| spec.secrets.push(v1::SecretRef::default());
        assert!(prepared(&input(), secret).unwrap_err().starts_with("secrets[0].env: expected the name"));
        let array = |spec: &mut v1::JobSpec| spec.array = Some(v1::Array::default());
        assert!(prepared(&kept(), array).unwrap_err().starts_with("array: expected no array"));
        let long = v1::Attended { keep_on_failure_ms: 86_400_001, ..v1::Attended::default() };
        assert_eq!(prepared(&long, |_| {}).unwrap_err(), "keep_on_failure: expected at most 24h");
    }
}
