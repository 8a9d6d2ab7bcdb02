//! A process that does nothing. systemd keeps the control group of `hodei-jobs.service` only as long as a process is in
//! it.
//!
//! The process has a name of its own, because jobs may kill other processes by name (`pkill sleep`).

use nix::{sys::prctl, unistd::pause};

/// The command that starts this binary as that process.
pub const COMMAND: &str = "hold-groups";

/// Waits for ever.
pub fn main() -> ! {
    // This cannot fail for a name of less than 16 bytes.
    let _ = prctl::set_name(c"hodei-jobs");
    loop {
        pause();
    }
}
