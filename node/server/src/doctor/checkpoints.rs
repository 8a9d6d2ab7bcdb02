//! The finding about running jobs that cannot save checkpoints. They would lose their work with their machines.

use hodei_proto::v1::Finding;
use hodei_state::ids::JobId;

use super::{Severity::Warning, finding};

/// `failing` has the jobs whose saves have failed for a whole interval.
pub(super) fn examine(mut failing: impl Iterator<Item = JobId>) -> Option<Finding> {
    let first = failing.next()?;
    let message = match failing.count() {
        0 => format!("job {first} cannot save checkpoints"),
        others => format!("{} jobs cannot save checkpoints, such as {first}", others + 1),
    };
    Some(finding("checkpoints_fail", Warning, String::new(), message, &format!("hodei-node job get {first}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_finding_covers_all_jobs() {
        assert_eq!(examine([].into_iter()), None);

        let finding = examine([JobId(1), JobId(2)].into_iter()).unwrap();
        assert_eq!(finding.message, format!("2 jobs cannot save checkpoints, such as {}", JobId(1)));
    }
}
