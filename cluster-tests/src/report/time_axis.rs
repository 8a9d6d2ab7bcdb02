//! What the plots of a run share: its time as the horizontal axis, and its faults as bands.

use std::collections::BTreeSet;

use super::svg::{Anchor, FAINT_INK, INK, Svg};
use crate::{
    check::timeline::{self, FaultPeriod},
    history::Evidence,
    nemesis::{self, Class},
};

/// One second, in nanoseconds.
pub(super) const SECOND: u64 = 1_000_000_000;
/// The width of a plot, and the edges of its data, in pixels. The names of the last faults reach into the right margin.
pub(super) const WIDTH: f64 = 1000.0;
pub(super) const LEFT: f64 = 70.0;
pub(super) const RIGHT: f64 = 970.0;
/// The top of the data. The names of the faults stand above it.
pub(super) const TOP: f64 = 85.0;
/// The candidate intervals between ticks. The shortest one that gives at most [`MAX_TICKS`] ticks is used.
const TICK_SECONDS: [u64; 7] = [1, 5, 10, 20, 60, 300, 3_600];
const MAX_TICKS: u64 = 15;

pub(super) struct TimeAxis<'a> {
    start_ns: u64,
    duration_ns: u64,
    faults: Vec<FaultPeriod<'a>>,
}

/// The kinds of fault that share a colour.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Family {
    Partition,
    Kill,
    Pause,
    LostAnswers,
    Other,
}

impl Family {
    fn of(name: &str) -> Self {
        match nemesis::kinds().find(|kind| kind.name == name).map(|kind| kind.class) {
            Some(Class::Network) if name.starts_with("lost_") => Self::LostAnswers,
            Some(Class::Network) => Self::Partition,
            Some(Class::Agents) if name == "agent_cut" => Self::Partition,
            Some(Class::Process) if name.starts_with("kill_") => Self::Kill,
            Some(Class::Process) if name.starts_with("pause_") => Self::Pause,
            _ => Self::Other,
        }
    }

    fn colour_and_label(self) -> (&'static str, &'static str) {
        match self {
            Self::Partition => ("#fbeab8", "partition"),
            Self::Kill => ("#fbd3d0", "kill -9"),
            Self::Pause => ("#e2d6f5", "pause"),
            Self::LostAnswers => ("#d3eedb", "lost answers"),
            Self::Other => ("#e4e7eb", "other fault"),
        }
    }
}

impl<'a> TimeAxis<'a> {
    pub(super) fn of(evidence: &'a Evidence) -> Self {
        let start_ns = evidence.records().next().map_or(0, |(_, record)| record.t_ns);
        let duration_ns = evidence.end_ns().saturating_sub(start_ns).max(SECOND);
        let faults = timeline::faults(evidence).0.into_iter().filter(|period| !period.missed).collect();
        Self { start_ns, duration_ns, faults }
    }

    pub(super) fn faults(&self) -> usize {
        self.faults.len()
    }

    /// The seconds from the first record to `t_ns`.
    pub(super) fn seconds(&self, t_ns: u64) -> f64 {
        t_ns.saturating_sub(self.start_ns) as f64 / SECOND as f64
    }

    pub(super) fn x(&self, t_ns: u64) -> f64 {
        let share = t_ns.saturating_sub(self.start_ns) as f64 / self.duration_ns as f64;
        LEFT + share.min(1.0) * (RIGHT - LEFT)
    }

    /// Begins a plot whose data ends at `bottom`. The axis takes 40 pixels below that.
    pub(super) fn plot(&self, bottom: f64) -> Svg {
        let mut svg = Svg::default();
        for period in &self.faults {
            let kind = period.fault.actual_kind();
            let left = self.x(period.from_ns);
            let right = self.x(period.to_ns.unwrap_or(u64::MAX));
            svg.rect([left, right], [TOP, bottom], Family::of(kind).colour_and_label().0);
            svg.text([left.midpoint(right) - 4.0, TOP - 7.0], Anchor::Slanted, INK, kind);
        }

        let seconds = self.duration_ns / SECOND;
        let step = TICK_SECONDS.into_iter().find(|step| seconds / step <= MAX_TICKS).unwrap_or(seconds);
        for second in (0..=seconds / step).map(|tick| tick * step) {
            let x = self.x(self.start_ns + second * SECOND);
            svg.line([x, bottom], [x, bottom + 4.0], FAINT_INK);
            svg.text([x, bottom + 14.0], Anchor::Middle, FAINT_INK, &second.to_string());
        }
        svg.line([LEFT, bottom], [RIGHT, bottom], FAINT_INK);
        svg.text([LEFT.midpoint(RIGHT), bottom + 32.0], Anchor::Middle, FAINT_INK, "time (s)");
        svg
    }

    /// The colours of the bands that are drawn.
    pub(super) fn legend(&self) -> impl Iterator<Item = (&'static str, String)> {
        let families: BTreeSet<_> = self.faults.iter().map(|period| Family::of(period.fault.actual_kind())).collect();
        families.into_iter().map(Family::colour_and_label).map(|(colour, label)| (colour, label.to_owned()))
    }
}
