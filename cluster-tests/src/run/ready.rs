//! Checks that this machine has everything that a run needs, so that a missing tool is not mistaken for a bug in the
//! product.

use std::env;

use nix::unistd::geteuid;

use crate::{binaries, faketime, schedule::Plan};

const NETWORK_PROGRAMS: &[&str] = &["ip", "ss"];
const DISK_PROGRAMS: &[&str] = &["mkfs.ext4", "mount", "umount"];

/// Checks whether this machine can run a plan. Every plan needs root. If the plan has no disks, root inside a user
/// namespace is enough.
///
/// # Errors
/// A message that names what is missing.
pub fn ready(plan: &Plan) -> Result<(), String> {
    plan.check()?;
    if !geteuid().is_root() {
        return Err("making networks and disks needs root".to_owned());
    }

    for name in ["hodei-node", "hodei-agent", "witness"] {
        binaries::find(name)?;
    }
    if plan.needs_failpoints() {
        for name in ["hodei-node", "hodei-agent"] {
            binaries::find_with_failpoints(name)?;
        }
    }
    if plan.needs_clocks() {
        faketime::ready()?;
    }

    let path = env::var_os("PATH").unwrap_or_default();
    let is_there = |program: &&str| env::split_paths(&path).any(|dir| dir.join(program).is_file());
    let disk_programs = if plan.without_disks { &[] } else { DISK_PROGRAMS };
    match NETWORK_PROGRAMS.iter().chain(disk_programs).find(|program| !is_there(program)) {
        Some(program) => Err(format!("{program} is missing: install e2fsprogs, iproute2 and mount")),
        None => Ok(()),
    }
}
