//! The steps that heal a fault.

use std::{path::PathBuf, thread::JoinHandle};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    disk::{self, FreezeGuard},
    failpoints::Failpoints,
    groups::Group,
    world::World,
};

/// One step of healing a fault. A `usize` is the index of a node or an agent.
#[derive(Debug)]
pub(super) enum Undo {
    /// Remove the link faults that have this id.
    RemoveLinkFaults(u64),
    /// Stop a thread that repeats a fault. The thread undoes the fault before it exits.
    StopThread(std::sync::mpsc::Sender<()>, Option<JoinHandle<()>>),
    /// Connect a host to the network again.
    Replug(usize),
    /// Allow a node to be started again.
    ReleaseNode(usize),
    /// Continue a node's process with SIGCONT.
    ThawNode(usize),
    /// Restore the power of a node's disk.
    RestorePower(usize),
    /// Move a process out of the cgroup that freezes or throttles it.
    LeaveGroup(Group),
    /// Move a process out of the cgroup that limits its memory, unless the kernel has killed it.
    LiftMemoryLimit(Group),
    /// Thaw a node's disk.
    ThawDisk(FreezeGuard),
    /// Remove the file that fills a disk.
    RemoveFiller(PathBuf),
    /// Kill a node, free the storage that backs its disk, and mount the disk again.
    ReplenishDisk(usize),
    /// Kill a node, erase its disk, and let it join as a new member.
    JoinAnew(usize),
    /// Reset a node's wall clock to the real time.
    ResetClock(usize),
    /// Kill a node and mount its disk again.
    Remount(usize),
    /// Start an agent again.
    StartAgent(usize),
    /// Continue an agent's process with SIGCONT.
    ThawAgent(usize),
    /// Continue the processes of an agent's machine with SIGCONT.
    ThawMachine(Vec<Pid>),
    /// Kill a node and replace one of its files by an older copy.
    RestoreStaleFile { node: usize, file: PathBuf, old: Vec<u8> },
    /// Start an agent again if it was killed.
    ReviveAgent(usize),
    /// Abort the task of a rolling restart.
    AbortTask(tokio::task::JoinHandle<()>),
    /// Disarm a failpoint. `before` is the number of processes that had died there before the fault.
    Disarm { site: &'static str, before: usize, controls: Vec<Failpoints> },
}

impl Undo {
    pub(super) fn apply(self, world: &mut World) {
        match self {
            Self::RemoveLinkFaults(faults) => world.net.remove_faults(faults),
            Self::StopThread(stop, thread) => {
                drop(stop);
                if let Some(thread) = thread {
                    let _ = thread.join();
                }
            }
            Self::Replug(node) => world.net.replug(&world.nodes[node]),

            Self::ReleaseNode(node) => world.release(node),
            Self::AbortTask(task) => task.abort(),
            Self::ThawNode(node) => world.cluster.nodes[node].thaw(),

            Self::RestorePower(node) => world.disks[node].restore_power(),
            Self::LeaveGroup(group) | Self::LiftMemoryLimit(group) => drop(group),
            Self::ThawDisk(frozen) => drop(frozen),
            Self::RemoveFiller(file) => disk::empty(&file),
            Self::ReplenishDisk(node) => {
                world.cluster.nodes[node].kill();
                world.disks[node].replenish();
            }

            Self::JoinAnew(node) => {
                world.join_anew(node);
                world.release(node);
            }
            Self::ResetClock(node) => world.set_clock(node, 0),
            Self::Remount(node) => {
                world.cluster.nodes[node].kill();
                world.disks[node].restore_power();
            }

            Self::StartAgent(agent) => world.cluster.agents[agent].start(),
            Self::ThawAgent(agent) => world.cluster.agents[agent].thaw(),

            Self::RestoreStaleFile { node, file, old } => {
                world.cluster.nodes[node].kill();
                let path = world.cluster.nodes[node].data.join(&file);
                // An unchanged file is not stale, so no damage is recorded for it.
                if std::fs::read(&path).ok().as_ref() != Some(&old) {
                    std::fs::write(path, old).unwrap_or_else(|e| panic!("{} cannot be written: {e}", file.display()));
                    world.record_damage(node, &file, "stale", 0);
                }
            }

            Self::ReviveAgent(agent) => {
                world.agents_are_late = false;
                let agent = &mut world.cluster.agents[agent];
                if agent.pid().is_none() {
                    agent.start();
                }
            }
            Self::Disarm { site, controls, .. } => controls.iter().for_each(|at| at.disarm(site)),
            Self::ThawMachine(pids) => thaw_machine(&pids),
        }
    }
}

fn thaw_machine(pids: &[Pid]) {
    for pid in pids {
        let _ = kill(*pid, Signal::SIGCONT);
    }
}
