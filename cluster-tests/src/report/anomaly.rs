//! Draws the operations of a [`Counterexample`], with a lane for each client.
//!
//! Operations take milliseconds or seconds, so time is not to scale. Requests and answers only keep their order: two bars
//! overlap if and only if their operations did.

use std::collections::BTreeSet;

use super::{
    svg::{Anchor, FAINT_INK, GRID, INK, Svg, text_width},
    time_axis::{LEFT, TimeAxis, WIDTH},
};
use crate::check::wgl::{Counterexample, Operation, Role};

/// How many of the last operations are drawn. Earlier ones are drawn only if the reason names them.
const RECENT_OPERATIONS: usize = 9;
const LANE_HEIGHT: f64 = 54.0;
/// The least distance between two requests or answers, in pixels.
const EVENT_SPACING: f64 = 9.0;
const LABEL_PADDING: f64 = 12.0;

pub(super) fn plot(example: &Counterexample, time: &TimeAxis<'_>) -> String {
    let first_recent = example.operations.len().saturating_sub(RECENT_OPERATIONS);
    let is_drawn = |(index, op): &(usize, &Operation)| *index >= first_recent || op.role != Role::Context;
    let ops: Vec<&Operation> = example.operations.iter().enumerate().filter(is_drawn).map(|(_, op)| op).collect();
    let bars = bars(&ops);
    let width = bars.iter().map(|[_, right]| right + 30.0).fold(WIDTH, f64::max);

    // Draw a lane for each client, with a labelled bar for each of its operations.
    let mut svg = Svg::default();
    let clients: BTreeSet<u32> = ops.iter().map(|op| op.client).collect();
    for (lane, client) in clients.iter().enumerate() {
        let y = LANE_HEIGHT * (lane as f64 + 0.5);
        svg.text([LEFT - 6.0, y], Anchor::End, INK, &format!("client {client}"));
        svg.line([LEFT, y], [width - 20.0, y], GRID);

        for (op, &[left, right]) in ops.iter().zip(&bars).filter(|(op, _)| op.client == *client) {
            let (fill, ink) = colours(op.role);
            svg.rect([left, right], [y - 12.0, y + 12.0], fill);
            svg.text([left.midpoint(right), y], Anchor::Middle, ink, &label(op));
            svg.text([left, y + 22.0], Anchor::Start, FAINT_INK, &format!("{:.3} s", time.seconds(op.from_ns)));
        }
    }

    // Add a legend for the roles that occur.
    let bottom = LANE_HEIGHT * clients.len() as f64;
    let roles = [(Role::Culprit, "impossible answer"), (Role::Cited, "named in the reason"), (Role::Context, "other")];
    let drawn_roles = roles.into_iter().filter(|(role, _)| ops.iter().any(|op| op.role == *role));
    svg.legend([LEFT, bottom + 22.0], drawn_roles.map(|(role, label)| (colours(role).0, label.to_owned())));
    let note = format!("{} of {} operations so far; time is not to scale", ops.len(), example.operations.len());
    svg.text([width - 20.0, bottom + 22.0], Anchor::End, FAINT_INK, &note);
    svg.finish([width, bottom + 36.0], &example.reason)
}

/// The left and right edge of each operation's bar. A bar is at least as wide as its label. If the outcome is unknown,
/// the bar ends with its label, because the client continues with other operations.
pub(super) fn bars(ops: &[&Operation]) -> Vec<[f64; 2]> {
    // At equal times, requests come first: such operations count as concurrent.
    let events = |(index, op): (usize, &&Operation)| {
        [(op.from_ns, Edge::Request, index), (op.to_ns.unwrap_or(op.from_ns), Edge::Answer, index)]
    };
    let events: BTreeSet<_> = ops.iter().enumerate().flat_map(events).collect();

    let mut bars = vec![[0.0; 2]; ops.len()];
    let mut x = LEFT;
    for (_, edge, index) in events {
        x += EVENT_SPACING;
        match edge {
            Edge::Request => bars[index][0] = x,
            Edge::Answer => {
                x = x.max(bars[index][0] + text_width(&label(ops[index])) + LABEL_PADDING);
                bars[index][1] = x;
            }
        }
    }
    bars
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Edge {
    Request,
    Answer,
}

fn label(op: &Operation) -> String {
    if op.to_ns.is_some() { op.text.clone() } else { format!("{} (info: stays open)", op.text) }
}

/// The fill of a bar, and the colour of its label.
fn colours(role: Role) -> (&'static str, &'static str) {
    match role {
        Role::Culprit => ("#cf222e", "white"),
        Role::Cited => ("#1f5fa8", "white"),
        Role::Context => ("#e4e7eb", INK),
    }
}
