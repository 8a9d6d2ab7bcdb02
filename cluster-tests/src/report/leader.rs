//! Plots the role that each node has reported over time: leader, follower, or without a leader.

use std::collections::BTreeMap;

use super::{
    svg::{Anchor, INK, text_width},
    time_axis::{LEFT, SECOND, TOP, TimeAxis, WIDTH},
};
use crate::{check::timeline, history::Evidence};

const LANE_HEIGHT: f64 = 28.0;
/// The longest time between two polls of a node that leaves no gap in its lane.
const MAX_POLL_GAP_NS: u64 = 3 * SECOND;
const LEADER_COLOUR: &str = "#1f5fa8";
const FOLLOWER_COLOUR: &str = "#8c959f";
const LEADERLESS_COLOUR: &str = "#e08600";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Leader { term: u64 },
    Follower,
    Leaderless,
}

/// A period in which all polls of a node have shown the same state.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stretch {
    pub(super) state: State,
    pub(super) from_ns: u64,
    pub(super) to_ns: u64,
}

pub(super) fn plot(evidence: &Evidence, time: &TimeAxis<'_>) -> String {
    let lanes = lanes(evidence);
    let bottom = TOP + LANE_HEIGHT * lanes.len() as f64;
    let mut svg = time.plot(bottom);

    for (lane, (node, stretches)) in lanes.iter().enumerate() {
        let y = TOP + LANE_HEIGHT * (lane as f64 + 0.5);
        svg.text([LEFT - 6.0, y], Anchor::End, INK, &format!("node {node}"));

        for stretch in stretches {
            let left = time.x(stretch.from_ns);
            let right = time.x(stretch.to_ns);
            match stretch.state {
                State::Follower => svg.rect([left, right], [y - 1.5, y + 1.5], FOLLOWER_COLOUR),
                State::Leaderless => svg.rect([left, right], [y - 4.0, y + 4.0], LEADERLESS_COLOUR),
                State::Leader { term } => {
                    svg.rect([left, right], [y - 9.0, y + 9.0], LEADER_COLOUR);

                    // Use the longest label that fits into the bar.
                    let labels = [format!("term {term}"), term.to_string()];
                    if let Some(label) = labels.iter().find(|label| text_width(label) < right - left) {
                        svg.text([left.midpoint(right), y], Anchor::Middle, "white", label);
                    }
                }
            }
        }
    }

    let states = [(LEADER_COLOUR, "leader"), (FOLLOWER_COLOUR, "follower"), (LEADERLESS_COLOUR, "knows no leader")];
    let states = states.map(|(colour, label)| (colour, label.to_owned()));
    svg.legend([LEFT, bottom + 54.0], states.into_iter().chain(time.legend()));
    svg.finish([WIDTH, bottom + 68.0], "The role of each node over time, with faults as bands")
}

/// The stretches of each node, in the order of time.
pub(super) fn lanes(evidence: &Evidence) -> BTreeMap<u64, Vec<Stretch>> {
    let mut lanes: BTreeMap<u64, Vec<Stretch>> = BTreeMap::new();
    for polled in timeline::polls(evidence) {
        let state = match polled.poll.leader {
            Some(leader) if leader == polled.node => State::Leader { term: polled.poll.term },
            Some(_) => State::Follower,
            None => State::Leaderless,
        };

        let lane = lanes.entry(polled.node).or_default();
        if let Some(last) = lane.last_mut().filter(|last| polled.t_ns - last.to_ns <= MAX_POLL_GAP_NS) {
            last.to_ns = polled.t_ns;
            if last.state == state {
                continue;
            }
        }
        lane.push(Stretch { state, from_ns: polled.t_ns, to_ns: polled.t_ns });
    }
    lanes
}
