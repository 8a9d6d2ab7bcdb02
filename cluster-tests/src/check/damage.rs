//! S16: a node with damaged files repairs them, is replaced or ends. It never serves wrong data.
//!
//! ```text
//! damage    a bit of node 2's log is flipped
//! list at node 2     ok
//! node 2 reports that it is quarantined        <- but it has served a read
//! ```
//!
//! The driver of a run records what each damaged node did. The checker compares this with the rest of the history:
//!
//! - A node that ended has an exit code other than zero, and an error code.
//! - A quarantined node serves nothing until the run names it as a member again.
//! - A repaired node had the same state as another node at the same index, before it was damaged again.
//!
//! In a whole run, a client must also have read from the damaged node right after its restart, before the driver has
//! learned the node's id. Otherwise the verdict is unknown. Other checkers (S1, S7) judge whether the answer was right.

use std::collections::{HashMap, HashSet};

use super::{Judge, observations, timeline};
use crate::{
    history::{Damage, DamageClass, DamageEnd, Evidence, Note, RecordIndex, Request},
    nemesis::{self, Class},
};

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let seen = NodeObservations::of(evidence);
    let mut unresolved: HashMap<&str, InjectedDamage<'_>> = HashMap::new();
    let mut counts = [0_usize; 4];

    // Pair each damage with the note that records the node's reaction, and judge that reaction.
    for (at, note) in evidence.notes() {
        let record = evidence.record(at);
        match note {
            Note::Damage(damage) => {
                judge.judged(1);
                let node = record.node.unwrap_or(0);
                unresolved.insert(&record.key, InjectedDamage { at, t_ns: record.t_ns, node, damage });
            }
            Note::DamageEnd(reaction) => match unresolved.remove(record.key.as_str()) {
                Some(injected) => {
                    counts[reaction.class as usize] += 1;
                    injected.judge(judge, &seen, at, record.t_ns, reaction);
                }
                None => judge.unknown(format!("{}: the end of a damage that nobody did", judge.line(at))),
            },
            _ => {}
        }
    }

    // A damage without a recorded reaction is a violation.
    let mut unresolved: Vec<_> = unresolved.into_values().collect();
    unresolved.sort_by_key(|injected| injected.at);
    for injected in unresolved {
        judge.invalid(format!("{}: nobody knows what became of {}", judge.line(injected.at), injected.what()));
    }
    check_faults_did_damage(evidence, judge);

    let [repaired, quarantined, exited, silent] = counts;
    if counts != [0; 4] {
        judge.remark(format!("{repaired} repaired, {quarantined} quarantined, {exited} exited, {silent} silent"));
    }
}

/// Each damage fault must have found a file to damage. Otherwise it has tested nothing.
fn check_faults_did_damage(evidence: &Evidence, judge: &mut Judge<'_>) {
    let damages = |name: &str| nemesis::kinds().any(|kind| kind.class == Class::Damage && kind.name == name);
    let faults = timeline::faults(evidence).0;
    let faults = faults.iter().filter(|period| !period.missed && damages(&period.fault.kind)).count();
    let done = evidence.notes().filter(|(_, note)| matches!(note, Note::Damage(_))).count();
    if done < faults {
        judge.unknown(format!("{faults} faults were to damage files, and {done} did"));
    }
}

struct InjectedDamage<'a> {
    at: RecordIndex,
    t_ns: u64,
    node: u64,
    damage: &'a Damage,
}

impl InjectedDamage<'_> {
    fn what(&self) -> String {
        let Damage { file, how, offset } = self.damage;
        format!("{how} of {file} at {offset} on node {}", self.node)
    }

    fn judge(&self, judge: &mut Judge<'_>, seen: &NodeObservations, at: RecordIndex, t_ns: u64, end: &DamageEnd) {
        let lines = judge.lines(self.at, at);
        let what = self.what();
        let wrong = match end.class {
            DamageClass::Silent => "went unnoticed".to_owned(),
            DamageClass::Exited if matches!(end.exit_code, None | Some(0)) => {
                "had it end as if all were well".to_owned()
            }
            DamageClass::Exited if !end.code.starts_with("HODEI-") => "had it end without an error code".to_owned(),
            DamageClass::Quarantined => match seen.served(self.node, self.t_ns, t_ns) {
                Some(served) => format!("quarantined it, and {}: it served", judge.line(served)),
                None => return self.require_answer(judge, seen, &lines, t_ns),
            },
            DamageClass::Repaired if !seen.agreed(self.node, self.t_ns) => {
                let text = format!("{what} was repaired, and nobody compared the node with another one");
                return judge.unknown(format!("{lines}: {text}"));
            }
            DamageClass::Repaired => return self.require_answer(judge, seen, &lines, t_ns),
            DamageClass::Exited => return,
        };
        judge.invalid(format!("{lines}: {what} {wrong}"));
    }

    /// If no client asked the damaged node, the history does not show what the node would have served.
    fn require_answer(&self, judge: &mut Judge<'_>, seen: &NodeObservations, lines: &str, end_ns: u64) {
        if seen.is_run && !seen.answered_unidentified(self.t_ns, end_ns) {
            judge.unknown(format!("{lines}: nobody asked it anything after {} before it was known again", self.what()));
        }
    }
}

/// What was observed of each node, in the order of time.
#[derive(Default)]
struct NodeObservations {
    /// Whether the history is that of a whole run.
    is_run: bool,
    /// For each node: the times at which it had the same state as another node.
    agreed: HashMap<u64, Vec<u64>>,
    /// For each node: the request time and the answer's record of each linearizable operation that it served.
    served: HashMap<u64, Vec<(u64, RecordIndex)>>,
    /// The request times of the reads that were served by a node whose id the driver did not know yet.
    unidentified: Vec<u64>,
    /// For each node: the times at which its files were damaged.
    damaged: HashMap<u64, Vec<u64>>,
    /// For each node: the times at which the run listed it as a member.
    member: HashMap<u64, Vec<u64>>,
}

impl NodeObservations {
    fn of(evidence: &Evidence) -> Self {
        let is_run = evidence.run().promises.iter().any(|promise| promise == "S16");
        let mut seen = Self { is_run, ..Self::default() };
        seen.add_answers(evidence);
        seen.add_damage_and_members(evidence);
        seen.add_agreements(evidence);
        seen
    }

    fn add_answers(&mut self, evidence: &Evidence) {
        for op in evidence.ops().filter(|op| op.reply().is_some() && observations::is_linearizable(op.request)) {
            match op.node {
                Some(node) => self.served.entry(node).or_default().push((op.from_ns, op.last_record())),
                // Only a read of jobs counts. The clients of registers name no node either, because they may try several.
                None if matches!(op.request, Request::Get(_) | Request::List(_)) => self.unidentified.push(op.from_ns),
                None => {}
            }
        }
    }

    fn add_damage_and_members(&mut self, evidence: &Evidence) {
        for (at, note) in evidence.notes() {
            let record = evidence.record(at);
            match note {
                Note::Damage(_) => self.damaged.entry(record.node.unwrap_or(0)).or_default().push(record.t_ns),
                Note::Cluster(members) => {
                    for &node in &members.nodes {
                        self.member.entry(node).or_default().push(record.t_ns);
                    }
                }
                _ => {}
            }
        }
    }

    fn add_agreements(&mut self, evidence: &Evidence) {
        let polls = || timeline::polls(evidence).filter(|polled| !polled.poll.hash.is_empty());

        let mut nodes_by_state: HashMap<_, HashSet<u64>> = HashMap::new();
        for polled in polls() {
            nodes_by_state.entry(polled.state()).or_default().insert(polled.node);
        }

        for polled in polls().filter(|polled| nodes_by_state[&polled.state()].len() > 1) {
            self.agreed.entry(polled.node).or_default().push(polled.t_ns);
        }
    }

    /// Whether the node had the same state as another one between the damage at `from_ns` and its next damage.
    fn agreed(&self, node: u64, from_ns: u64) -> bool {
        let next = first_after(self.damaged.get(&node), from_ns).unwrap_or(u64::MAX);
        first_after(self.agreed.get(&node), from_ns).is_some_and(|agreed| agreed < next)
    }

    /// Whether the damaged node answered a client before its id was known again. Only one node is damaged at a time.
    fn answered_unidentified(&self, from_ns: u64, end_ns: u64) -> bool {
        first_after(Some(&self.unidentified), from_ns).is_some_and(|answered| answered < end_ns)
    }

    /// The first request that the node served after the damage at `from_ns`, and before it rejoined the members.
    fn served(&self, node: u64, from_ns: u64, end_ns: u64) -> Option<RecordIndex> {
        let back = first_after(self.member.get(&node), end_ns).unwrap_or(u64::MAX);
        let served = self.served.get(&node)?;
        let next = served.partition_point(|(t_ns, _)| *t_ns <= from_ns);
        served.get(next).filter(|(t_ns, _)| *t_ns < back).map(|(_, at)| *at)
    }
}

fn first_after(times: Option<&Vec<u64>>, t_ns: u64) -> Option<u64> {
    let times = times?;
    times.get(times.partition_point(|time| *time <= t_ns)).copied()
}
