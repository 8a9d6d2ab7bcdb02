//! An idle process that keeps the cgroup of `hodei-jobs.service` alive, because systemd removes empty cgroups.
//!
//! The process has a name of its own, because jobs may kill other processes by name (`pkill sleep`).

use nix::{sys::prctl, unistd::pause};

/// The subcommand that runs [`main`].
pub const COMMAND: &str = "hold-groups";

/// Sleeps forever.
pub fn main() -> ! {
    // This cannot fail for a name of less than 16 bytes.
    let _ = prctl::set_name(c"hodei-jobs");
    loop {
        pause();
    }
}
