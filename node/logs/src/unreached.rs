//! Tracks output whose holders are unreachable, so that a reader does not mistake a partial log for a complete one.

use hodei_api_types::error;
use hodei_proto::v1::AttemptLogEnd;
use tonic::Status;

/// The attempts of a job whose output could not be read to its end.
#[derive(Debug, Default)]
pub struct UnreachableOutput(Vec<Attempt>);

#[derive(Debug)]
struct Attempt {
    number: u32,
    /// Whether entries are known to be missing. The length of a lost attempt's log is unknown.
    is_certain: bool,
    holders: Vec<String>,
}

impl UnreachableOutput {
    /// Records how the log of an attempt has ended.
    pub fn record(&mut self, end: &AttemptLogEnd) {
        if end.missing_holders.is_empty() || end.gone {
            return;
        }
        self.0.push(Attempt {
            number: end.attempt.as_ref().map_or(0, |attempt| attempt.attempt),
            is_certain: end.log.is_some(),
            holders: end.missing_holders.clone(),
        });
    }

    /// The nodes that hold the missing output. Ignores lost attempts before `newest`, because the job has run again.
    pub fn nodes(&self, newest: u32) -> Vec<String> {
        let mut nodes: Vec<_> =
            self.relevant_attempts(newest).flat_map(|attempt| attempt.holders.iter().cloned()).collect();
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// The error to report, if output is missing.
    pub fn error(&self, newest: u32) -> Option<Status> {
        let attempt = self.relevant_attempts(newest).next()?.number;
        Some(status(attempt, &self.nodes(newest)))
    }

    fn relevant_attempts(&self, newest: u32) -> impl Iterator<Item = &Attempt> {
        self.0.iter().filter(move |attempt| attempt.is_certain || attempt.number == newest)
    }
}

/// The error for a reader of an attempt whose output is on these nodes.
#[must_use]
pub fn status(attempt: u32, nodes: &[String]) -> Status {
    let nodes = nodes.join(", ");
    error::output_unreachable(format!("output of attempt {attempt} is on nodes that do not answer: {nodes}"))
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::{AttemptRef, LogEnd};

    use super::*;

    #[test]
    fn only_what_may_still_be_read_is_lacking() {
        let end = |number, is_lost: bool, holders: &[&str]| AttemptLogEnd {
            attempt: Some(AttemptRef { attempt: number, ..Default::default() }),
            log: (!is_lost).then(LogEnd::default),
            missing_holders: holders.iter().map(|&holder| holder.to_owned()).collect(),
            ..Default::default()
        };
        let mut unreached = UnreachableOutput::default();
        unreached.record(&end(1, false, &[]));
        unreached.record(&AttemptLogEnd { gone: true, ..end(1, false, &["2"]) });
        unreached.record(&end(1, true, &["3"]));
        assert!(unreached.error(2).is_none());
        assert_eq!(unreached.error(1).unwrap().message(), "output of attempt 1 is on nodes that do not answer: 3");
        unreached.record(&end(2, false, &["3", "2"]));
        assert_eq!(
            (unreached.nodes(1), unreached.nodes(3)),
            (vec!["2".into(), "3".into()], vec!["2".into(), "3".into()])
        );
    }
}
