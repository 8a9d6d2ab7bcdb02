//! Reports missing output, in the same way for every log reader.

use hodei_proto::v1::{AttemptLogEnd, LogNotice};

use crate::output;

/// Reports missing output, and remembers whether any is on nodes that do not answer. Output that is permanently lost
/// is only reported.
#[derive(Default)]
pub struct Completeness {
    has_unreachable_output: bool,
    /// The log that was last reported as unreachable. With `--follow` it is requested repeatedly, but reported once.
    last_unreachable: String,
}

impl Completeness {
    /// Whether some output is on nodes that do not answer.
    pub fn has_unreachable_output(&self) -> bool {
        self.has_unreachable_output
    }

    /// Reports any output that is missing at the end of a log. `log_name` names the log, such as `attempt 2`. Returns
    /// whether a part of the log is on nodes that do not answer.
    pub fn attempt_end(&mut self, log_name: &str, end: &AttemptLogEnd) -> bool {
        let nodes = end.missing_holders.join(", ");
        let is_unreachable = !nodes.is_empty() && !end.gone;
        self.has_unreachable_output |= is_unreachable;
        if end.complete {
            return is_unreachable;
        }

        if nodes.is_empty() {
            output::note(format_args!("hodei: the output of {log_name} may be incomplete"));
        } else if end.gone {
            let amount = match end.lost {
                0 => "some".to_owned(),
                1 => "the last line".to_owned(),
                lines => format!("the last {lines} lines"),
            };
            output::note(format_args!(
                "hodei: {log_name} has lost {amount} of its output with nodes that have left the cluster: {nodes}"
            ));
        } else if self.last_unreachable != log_name {
            log_name.clone_into(&mut self.last_unreachable);
            output::note(format_args!("hodei: output of {log_name} is on nodes that do not answer: {nodes}"));
        }
        is_unreachable
    }

    /// Reports that a running attempt's log cannot be read to its end. `prefix` names the job if there are several.
    pub fn notice(&mut self, prefix: &str, notice: &LogNotice) {
        self.has_unreachable_output = true;
        output::note(format_args!("hodei: {prefix}{}", notice.text));
    }
}

/// Reports lines that the worker has lost. `prefix` names the job if there are several.
pub fn report_gap(prefix: &str, lost: u64) {
    match lost {
        0 => output::note(format_args!("hodei: {prefix}an unknown amount of output may be lost here")),
        1 => output::note(format_args!("hodei: {prefix}a line of output is lost here")),
        lines => output::note(format_args!("hodei: {prefix}{lines} lines of output are lost here")),
    }
}
