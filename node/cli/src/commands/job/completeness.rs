//! Reports missing output, in the same way for every log reader.

use hodei_proto::v1::{AttemptLogEnd, LogNotice};

use crate::output;

/// Tracks whether any output exists that could not be read. Permanently lost output is reported, but does not count.
#[derive(Default)]
pub struct Completeness {
    is_lacking: bool,
    /// The log that was last reported as unreachable. With `--follow` it is requested repeatedly, but reported once.
    unreachable: String,
}

impl Completeness {
    /// Whether some output is on nodes that do not answer.
    pub fn is_lacking(&self) -> bool {
        self.is_lacking
    }

    /// Reports any output that is missing at the end of a log. `whose` names the log, such as `attempt 2`. Returns
    /// whether a part of the log is on nodes that do not answer.
    pub fn attempt_end(&mut self, whose: &str, end: &AttemptLogEnd) -> bool {
        let nodes = end.missing_holders.join(", ");
        let is_away = !nodes.is_empty() && !end.gone;
        self.is_lacking |= is_away;
        if end.complete {
            return is_away;
        }

        if nodes.is_empty() {
            output::note(format_args!("hodei: the output of {whose} may be incomplete"));
        } else if end.gone {
            let what = match end.lost {
                0 => "some".to_owned(),
                1 => "the last line".to_owned(),
                lines => format!("the last {lines} lines"),
            };
            output::note(format_args!(
                "hodei: {whose} has lost {what} of its output with nodes that have left the cluster: {nodes}"
            ));
        } else if self.unreachable != whose {
            whose.clone_into(&mut self.unreachable);
            output::note(format_args!("hodei: output of {whose} is on nodes that do not answer: {nodes}"));
        }
        is_away
    }

    /// Reports that a running attempt's log cannot be read to its end. `front` names the job if there are several.
    pub fn notice(&mut self, front: &str, notice: &LogNotice) {
        self.is_lacking = true;
        output::note(format_args!("hodei: {front}{}", notice.text));
    }
}

/// Reports lines that the worker has lost. `front` names the job if there are several.
pub fn tell_gap(front: &str, lost: u64) {
    match lost {
        0 => output::note(format_args!("hodei: {front}an unknown amount of output may be lost here")),
        1 => output::note(format_args!("hodei: {front}a line of output is lost here")),
        lines => output::note(format_args!("hodei: {front}{lines} lines of output are lost here")),
    }
}
