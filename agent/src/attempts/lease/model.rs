//! A packed heartbeat extends no lease that a heartbeat with a list of attempts would not have extended.
//!
//! The table talks to gateways and leaders of this release and of earlier ones. Answers are lost, late, out of order,
//! and arrive on later streams. The model keeps what each leader has really granted.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const LEASE_DURATION: Duration = Duration::from_secs(10);

/// An answer on its way, the attempts that the leader has extended with it, and their new deadline.
struct Answer(LeaseExtended, Vec<AttemptKey>, BootTime);

struct World {
    random: StdRng,
    table: LeaseTable,
    now: BootTime,
    sequence: u64,
    /// The latest deadline that was granted to each attempt and has arrived. Zero after a refusal.
    granted: BTreeMap<AttemptKey, BootTime>,
    under_way: Vec<Answer>,
    /// Whether the gateway and the leader of this stream know packed heartbeats.
    knows_packing: bool,
    packed_extensions: usize,
    thaws: usize,
}

impl World {
    fn heartbeat(&mut self, skipped: f64) {
        self.sequence += 1;
        let named: Vec<_> = self.granted.keys().copied().filter(|_| !self.random.random_bool(skipped)).collect();
        let mut heartbeat = WorkerHeartbeat { sequence: self.sequence, ..WorkerHeartbeat::default() };
        self.table.fill_heartbeat(&mut heartbeat, &named, self.now);
        let rest_extended = !heartbeat.packed_attempts.is_empty();
        assert!(self.knows_packing || !rest_extended, "a node of an earlier release would extend nothing");
        let listed = heartbeat.attempts.iter().filter_map(|wire| AttemptKey::from_wire(Some(wire)));
        let unpacked = packed::unpack(&heartbeat.packed_attempts).unwrap().into_iter();
        let unpacked =
            unpacked.map(|(job, attempt, fence)| AttemptKey { job: uuid::Uuid::from_u128(job), attempt, fence });
        assert_eq!(listed.chain(unpacked).collect::<Vec<_>>(), named);

        let (refused, extended): (Vec<_>, Vec<_>) = named.into_iter().partition(|_| self.random.random_bool(0.01));
        let wires = |keys: &[AttemptKey]| keys.iter().map(|key| key.to_wire()).collect::<Vec<_>>();
        let answer = LeaseExtended {
            sequence: self.sequence,
            extended: if rest_extended { Vec::new() } else { wires(&extended) },
            refused: wires(&refused),
            rest_extended,
            may_pack: self.knows_packing,
        };
        if self.random.random_bool(0.9) {
            self.under_way.push(Answer(answer, extended, self.now.plus(LEASE_DURATION)));
        }
    }

    fn deliver(&mut self) {
        if self.under_way.is_empty() {
            return;
        }
        let Answer(mut answer, extended, until) =
            self.under_way.remove(self.random.random_range(0..self.under_way.len()));
        // A gateway of an earlier release drops the fields that it does not know.
        answer.may_pack &= self.knows_packing;
        answer.rest_extended &= self.knows_packing;
        let moved = self.table.answered(&answer, self.now);
        self.thaws += moved.iter().filter(|(key, _)| self.granted[key] <= self.now).count();
        self.packed_extensions += if answer.rest_extended { moved.len() } else { 0 };
        assert!(moved.iter().all(|(key, to)| extended.contains(key) && *to == until), "{moved:?} were not all granted");
        for (key, granted) in &mut self.granted {
            if answer.refused.contains(&key.to_wire()) {
                *granted = BootTime::default();
            } else if extended.contains(key) && *granted != BootTime::default() {
                *granted = until.max(*granted);
            }
        }
    }

    fn admit(&mut self) {
        self.heartbeat(0.0);
        let key = AttemptKey { job: uuid::Uuid::from_u128(self.random.random()), attempt: 1, fence: self.sequence };
        self.granted.insert(key, self.table.admit(key, self.sequence, LEASE_DURATION, self.now).unwrap());
    }

    fn step(&mut self) {
        let is_outage = self.random.random_bool(0.005);
        self.now =
            self.now.plus(Duration::from_millis(self.random.random_range(0..if is_outage { 30_000 } else { 400 })));

        match self.random.random_range(0..40) {
            0 => {
                self.knows_packing = self.random.random_bool(0.7);
                self.table.new_stream();
            }
            1..=3 => self.admit(),
            4 | 5 => self.granted.pop_first().into_iter().for_each(|(key, _)| self.table.forget(key)),
            6..=8 => self.heartbeat(0.3),
            9..=18 => self.heartbeat(0.0),
            _ => self.deliver(),
        }
        for (key, granted) in &self.granted {
            assert!(
                self.table.deadline(*key, self.now) <= Some(*granted),
                "{key:?} may run for longer than was granted"
            );
        }
    }
}

#[test]
fn no_lease_lasts_longer_than_a_leader_has_granted() {
    let mut packed_extensions = 0;
    let mut thaws = 0;
    for seed in 0..20 {
        println!("seed {seed}");
        let mut world = World {
            random: StdRng::seed_from_u64(seed),
            table: LeaseTable::default(),
            now: BootTime::default(),
            sequence: 0,
            granted: BTreeMap::new(),
            under_way: Vec::new(),
            knows_packing: true,
            packed_extensions: 0,
            thaws: 0,
        };
        (0..1_000).for_each(|_| world.step());
        packed_extensions += world.packed_extensions;
        thaws += world.thaws;
    }

    assert!(thaws > 50, "only {thaws} expired leases were renewed");
    assert!(packed_extensions > 1_000, "only {packed_extensions} leases were extended by packed heartbeats");
}
