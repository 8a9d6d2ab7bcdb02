//! Kills processes at failpoints, which are named places in their code. The fault is over as soon as a process has died
//! there, and the process is restarted. If no process reaches the failpoint in time, the fault does not count, and the
//! driver tries it again.

use std::{ops::RangeInclusive, sync::mpsc, thread, time::Duration};

use hodei_proto::v1::{Command, JobSpec, Script, command};
use nix::sys::signal::{Signal, kill};
use rand::{RngExt as _, rngs::SmallRng, seq::IndexedRandom as _};
use uuid::Uuid;

use super::{
    active::{Active, fault_record},
    depose::depose,
    kind::{Class, Kind},
    targets::{all_nodes, follower, leader},
    undo::Undo,
};
use crate::{
    cluster::Agent,
    failpoints::Failpoints,
    workload::jobs::{self, patient},
    world::World,
};

/// How long a follower is stopped, so that the other nodes purge entries that it does not have yet.
const FOLLOWER_STOP_DURATION: Duration = Duration::from_secs(5);

/// How long a process may take to reach the failpoint.
const FAILPOINT_TIMEOUT_MS: RangeInclusive<u64> = 30_000..=30_000;

/// How many times a job with a large script is submitted until a node accepts it.
const MAX_SUBMISSIONS: usize = 5;

/// The process in which a failpoint is armed.
#[derive(Clone, Copy)]
enum Victim {
    /// A random node.
    Node,
    /// Whichever node reaches the failpoint first.
    First,
    /// Whichever agent, watchdog or guardian reaches the failpoint first.
    Agent,
}

/// An action that drives a process to a failpoint that the ordinary workload does not reach.
#[derive(Clone, Copy)]
enum Trigger {
    Nothing,
    /// Kill the leader.
    Election,
    /// Kill a follower and start it again at once.
    Blink,
    /// Pause a follower until the leader has purged entries that the follower lacks.
    Lag,
    /// Depose the leader while clients write to it: see [`depose`].
    Depose,
    /// Kill the agents and start them again at once.
    AgentsBlink,
    /// Kill the agents, and restart them only after a process has died at the failpoint.
    AgentsPause,
    /// Kill the agents, and start them again once a job has ended without them.
    AgentsLate,
    /// Kill the watchdogs.
    WatchdogsDie,
    /// Submit jobs with large scripts.
    Scripts,
}

macro_rules! point {
    ($site:literal, $victim:ident, $trigger:ident, $passages:literal) => {
        Kind {
            name: $site,
            class: Class::Points,
            nodes: 3,
            alone: true,
            lasts_ms: FAILPOINT_TIMEOUT_MS,
            begin: |world, rng| arm_failpoint(world, rng, $site, Victim::$victim, Trigger::$trigger, $passages),
        }
    };
}

/// Each row lists the failpoint, the victim, the trigger, and the maximum number of hits that the victim survives.
pub(super) const KINDS: &[Kind] = &[
    point!("wal::before-write", Node, Nothing, 50),
    point!("wal::before-fsync", Node, Nothing, 50),
    point!("wal::after-fsync", Node, Nothing, 50),
    point!("wal::before-mark", Node, Nothing, 50),
    point!("wal::before-mark-fsync", Node, Nothing, 50),
    point!("wal::before-acknowledge", Node, Nothing, 50),
    point!("wal::before-new-segment", First, Nothing, 0),
    point!("wal::before-segment-rename", First, Nothing, 0),
    point!("wal::after-new-segment", First, Nothing, 0),
    point!("wal::before-remove-segment", First, Nothing, 0),
    point!("wal::opening-before-mark", First, Blink, 0),
    point!("vote::before-save", First, Election, 0),
    point!("vote::after-save", First, Election, 1),
    point!("vote::before-answer", First, Election, 0),
    point!("log::before-append", Node, Nothing, 50),
    point!("log::before-truncate", First, Depose, 0),
    point!("log::before-purge", First, Nothing, 1),
    point!("apply::before", Node, Nothing, 50),
    point!("apply::after", Node, Nothing, 50),
    point!("payload::before-write", First, Scripts, 0),
    point!("payload::after-write", First, Scripts, 0),
    point!("sled::before-write", Node, Nothing, 2),
    point!("sled::after-write", Node, Nothing, 2),
    point!("snapshot::before-write", First, Nothing, 1),
    point!("snapshot::before-rename", First, Nothing, 1),
    point!("snapshot::after-build", First, Nothing, 1),
    point!("snapshot::before-send", First, Lag, 0),
    point!("snapshot::receiving", First, Lag, 0),
    point!("snapshot::before-install", First, Lag, 0),
    point!("install::before-load", First, Lag, 0),
    point!("install::before-replace", First, Lag, 0),
    point!("install::after", First, Lag, 0),
    point!("replicate::before-send", First, Nothing, 50),
    point!("replicate::before-answer", First, Nothing, 50),
    point!("propose::before-append", First, Nothing, 30),
    point!("propose::before-answer", First, Nothing, 30),
    point!("forward::before-send", First, Nothing, 10),
    point!("forward::before-answer", First, Nothing, 10),
    point!("lead::before-leading", First, Election, 0),
    point!("submit::before-commit", Node, Nothing, 3),
    point!("submit::before-answer", Node, Nothing, 3),
    point!("token::before-use", First, Nothing, 0),
    point!("token::after-use", First, Nothing, 0),
    point!("token::before-answer", First, Nothing, 0),
    point!("session::before-open", First, AgentsBlink, 0),
    point!("session::after-open", First, AgentsBlink, 0),
    point!("gateway::before-attach", First, AgentsBlink, 0),
    point!("gateway::before-detach", First, AgentsBlink, 0),
    point!("gateway::before-run", First, Nothing, 5),
    point!("gateway::before-acknowledge", First, Nothing, 10),
    point!("report::before-commit", First, Nothing, 10),
    point!("report::after-commit", First, Nothing, 10),
    point!("lease::before-read-index", First, Nothing, 10),
    point!("lease::after-read-index", First, Nothing, 10),
    point!("lease::before-grant", First, Nothing, 10),
    point!("decide::before-propose", First, Nothing, 10),
    point!("decide::after-commit", First, Nothing, 10),
    point!("output::before-write", First, Nothing, 10),
    point!("output::before-fsync", First, Nothing, 10),
    point!("output::after-fsync", First, Nothing, 10),
    point!("output::before-forward", First, Nothing, 3),
    point!("agent::before-register", Agent, AgentsBlink, 0),
    point!("agent::before-admit", Agent, Nothing, 5),
    point!("agent::after-admit", Agent, Nothing, 5),
    point!("agent::before-intent", Agent, Nothing, 5),
    point!("agent::after-intent", Agent, Nothing, 5),
    point!("agent::before-spawn", Agent, Nothing, 5),
    point!("agent::after-spawn", Agent, Nothing, 5),
    point!("agent::before-extend", Agent, Nothing, 5),
    point!("agent::before-heartbeat", Agent, Nothing, 5),
    point!("agent::before-result", Agent, Nothing, 5),
    point!("agent::after-result", Agent, Nothing, 5),
    point!("agent::before-forget", Agent, Nothing, 5),
    point!("spool::before-write", Agent, Nothing, 10),
    point!("spool::after-write", Agent, Nothing, 10),
    point!("spool::before-publish", Agent, Nothing, 10),
    point!("spool::before-fsync", Agent, Nothing, 3),
    point!("recover::before-adopt", Agent, AgentsBlink, 0),
    point!("recover::before-inherit", Agent, AgentsLate, 0),
    point!("watchdog::before-spawn", Agent, Nothing, 0),
    point!("watchdog::after-spawn", Agent, Nothing, 0),
    point!("watchdog::before-reap", Agent, Nothing, 0),
    point!("watchdog::before-note", Agent, Nothing, 0),
    point!("watchdog::after-note", Agent, Nothing, 0),
    point!("watchdog::before-leave", Agent, AgentsPause, 0),
    point!("guardian::before-end", Agent, WatchdogsDie, 0),
];

/// Arms a failpoint in the victims, and carries out the trigger.
fn arm_failpoint(
    world: &mut World,
    rng: &mut SmallRng,
    site: &'static str,
    victim: Victim,
    trigger: Trigger,
    max_passages: u32,
) -> Option<Active> {
    // Reserve all nodes, because the trigger may affect any of them.
    let all = all_nodes(world)?;
    if world.cluster.nodes.iter_mut().any(|node| !node.is_started() || node.process().is_gone()) {
        // A node is still down from the previous fault.
        return None;
    }

    let agents = world.free_agents();
    let (nodes, armed_agents): (Vec<usize>, Vec<usize>) = match victim {
        Victim::Node => (vec![*all.choose(rng)?], Vec::new()),
        Victim::First => (all.clone(), Vec::new()),
        Victim::Agent => (Vec::new(), agents.clone()),
    };

    // The victim passes the failpoint a random number of times before it dies.
    let passages = rng.random_range(0..=max_passages);
    let of_nodes = nodes.iter().filter_map(|&node| world.cluster.nodes[node].failpoints.clone());
    let of_agents = armed_agents.iter().filter_map(|&agent| world.cluster.agents[agent].failpoints.clone());
    let controls: Vec<Failpoints> = of_nodes.chain(of_agents).collect();
    // All processes share one list of deaths, so any control can count the earlier ones.
    let before = controls.first()?.ended_at(site);
    for control in &controls {
        control.arm(site, passages);
    }

    // Healing runs in reverse order: disarm the failpoint, undo the trigger, and restart any killed agents.
    let mut undo: Vec<Undo> = agents.iter().map(|&agent| Undo::ReviveAgent(agent)).collect();
    undo.extend(apply_trigger(world, rng, trigger)?);
    undo.push(Undo::Disarm { site, before, controls });

    let mut fault = fault_record(world, &nodes);
    fault.workers = world.workers(&agents);
    fault.detail = format!("at passage {}", passages + 1);
    Some(Active { fault, nodes: all, agents, undo })
}

/// Carries out a trigger. Returns `None` if it finds no target, and otherwise the step that undoes it, if any.
fn apply_trigger(world: &mut World, rng: &mut SmallRng, trigger: Trigger) -> Option<Option<Undo>> {
    match trigger {
        Trigger::Nothing => {}
        Trigger::Election => {
            let leader = leader(world)?;
            world.cluster.nodes[leader].kill();
        }
        Trigger::Blink => {
            let node = follower(world, rng)?;
            world.cluster.nodes[node].kill();
            world.supervise();
        }

        Trigger::Depose => return Some(Some(depose(world))),
        Trigger::Lag => return Some(lag(world, follower(world, rng)?)),

        Trigger::AgentsBlink => {
            kill_agents(world);
            world.cluster.agents.iter_mut().for_each(Agent::start);
        }
        Trigger::AgentsPause => kill_agents(world),
        Trigger::AgentsLate => {
            kill_agents(world);
            world.agents_are_late = true;
        }
        Trigger::WatchdogsDie => {
            for agent in &world.cluster.agents {
                for pid in crate::processes::named_within("hodei-watchdog", &agent.data) {
                    let _ = kill(pid, Signal::SIGKILL);
                }
            }
        }

        Trigger::Scripts => submit_large_scripts(world),
    }
    Some(None)
}

/// Pauses a node for [`FOLLOWER_STOP_DURATION`], whether or not a process dies meanwhile.
fn lag(world: &mut World, node: usize) -> Option<Undo> {
    let pid = world.cluster.nodes[node].process().pid();
    kill(pid, Signal::SIGSTOP).ok()?;
    let (stop, stopped) = mpsc::channel::<()>();
    let wait = move || {
        let _ = stopped.recv_timeout(FOLLOWER_STOP_DURATION);
        let _ = kill(pid, Signal::SIGCONT);
    };
    Some(Undo::StopThread(stop, thread::Builder::new().name("lag".to_owned()).spawn(wait).ok()))
}

fn kill_agents(world: &mut World) {
    world.cluster.agents.iter_mut().for_each(Agent::kill);
}

/// Submits a job to each node, with a script that is too large to be stored in a log entry.
fn submit_large_scripts(world: &World) {
    let content = format!("# {}\ntrue\n", "x".repeat(16 << 10));
    let script = Script { interpreter: "/bin/sh".to_owned(), content };
    let command = Some(Command { kind: Some(command::Kind::Script(script)) });
    let spec = patient(JobSpec { command, ..jobs::nothing() });
    for endpoint in world.context.endpoints() {
        let context = world.context.clone();
        let spec = spec.clone();
        tokio::spawn(async move {
            // The first submissions may be lost with a node, or come before there is a leader.
            for _ in 0..MAX_SUBMISSIONS {
                let (proc, _) = context.process();
                let id = Uuid::now_v7().to_string();
                let queued = jobs::queue(&context, proc, endpoint, &id, None, spec.clone(), ("script", Some(0)));
                if queued.await.is_ok() || context.is_quiet() {
                    break;
                }
            }
        });
    }
}
