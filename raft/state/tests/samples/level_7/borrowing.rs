//! A limit that lends, and an attempt that borrows from it.

use hodei_state::{
    command::{Command, PutLimit},
    extensions::Extensions,
    spec::{JobSpec, Resources, Retry},
};

use super::super::{ADMIN, History, full_spec};

pub(super) fn add(history: &mut History) {
    let extensions = Extensions::default().with(PutLimit::BORROW, &true);
    let put = PutLimit { name: "queue:default".to_string(), running: None, weight: None, extensions };
    history.push(ADMIN, Command::PutLimit(Box::new(put)));

    let retry = Retry { preemption: 3, max_attempts: 0, ..full_spec(40).retry };
    let filler = JobSpec { preemptible: true, priority: -1, retry, resources: Resources::default(), ..full_spec(40) };
    history.place(0x7b0, filler);
}
