//! Two requests, of which the first arrives again after the second.

use hodei_state::{
    command::{Command, SetPriority},
    extensions::Extensions,
    ids::{JobId, RequestId},
};

use crate::samples::{ADMIN, History, level_3::submit};

pub(super) fn add(history: &mut History) {
    submit(history, 0x8c0, None, Extensions::default());

    for (request, priority) in [(0x81, 1), (0x82, 2), (0x81, 1)] {
        let set = SetPriority { job: JobId(0x8c0), priority, extensions: Extensions::default() };
        history.push(ADMIN, Command::SetPriority(set).at_most_once(RequestId(request)));
    }
}
