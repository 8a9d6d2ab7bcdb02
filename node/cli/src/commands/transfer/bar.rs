//! The progress bar of a transfer.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

const SHOW_DELAY: Duration = Duration::from_secs(1);
const TEMPLATE: &str = "{msg} {wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";

/// A progress bar that appears after [`SHOW_DELAY`] if stderr is a terminal. Dropping it clears it.
pub struct Bar {
    bar: ProgressBar,
    is_terminal: bool,
}

impl Bar {
    pub fn new(action: &'static str, bytes: u64) -> Self {
        let bar = ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::hidden())
            .with_style(ProgressStyle::with_template(TEMPLATE).expect("the template is valid"))
            .with_message(action)
            .with_finish(ProgressFinish::AndClear);
        Self { bar, is_terminal: io::stderr().is_terminal() }
    }

    pub fn set(&self, done: u64) {
        if !self.is_terminal {
            return;
        }

        if self.bar.is_hidden() && self.bar.elapsed() >= SHOW_DELAY {
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
        self.bar.set_position(done);
    }
}
