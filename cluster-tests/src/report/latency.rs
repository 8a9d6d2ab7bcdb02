//! Plots the latency of each operation at the time of its request, on a logarithmic axis and coloured by outcome.

use std::collections::BTreeSet;

use super::{
    svg::{Anchor, FAINT_INK, GRID},
    time_axis::{LEFT, RIGHT, TOP, TimeAxis, WIDTH},
};
use crate::history::{Evidence, Op, Outcome};

const BOTTOM: f64 = TOP + 280.0;
/// Dots snap to a grid with this spacing, and each cell is drawn once. That bounds the size of the picture.
const GRID_PIXELS: f64 = 2.0;
/// The label and colour of each outcome, as Jepsen has them. Later ones cover earlier ones.
const SERIES: [(&str, &str); 3] = [("ok", "#4d94d6"), ("fail", "#d6246e"), ("info", "#e08600")];

pub(super) fn plot(evidence: &Evidence, time: &TimeAxis<'_>) -> String {
    let mut svg = time.plot(BOTTOM);

    // The axis covers whole powers of ten, and at least 1 ms to 1 s.
    let exponents = || evidence.ops().filter_map(|op| exponent(&op));
    let lowest = exponents().fold(0.0, f64::min).floor();
    let highest = exponents().fold(3.0, f64::max).ceil();
    let y = |exponent: f64| BOTTOM - (exponent - lowest) / (highest - lowest) * (BOTTOM - TOP);
    for exponent in lowest as i32..=highest as i32 {
        let y = y(exponent.into());
        svg.line([LEFT, y], [RIGHT, y], GRID);
        svg.text([LEFT - 6.0, y], Anchor::End, FAINT_INK, &tick_label(exponent));
    }
    svg.text([10.0, TOP.midpoint(BOTTOM)], Anchor::Upright, FAINT_INK, "latency (log scale)");

    // Draw a dot for each operation that has returned, with a colour for each outcome.
    let snap = |pixels: f64| ((pixels / GRID_PIXELS).round() * GRID_PIXELS) as i32;
    let mut legend = Vec::new();
    for (index, (label, colour)) in SERIES.into_iter().enumerate() {
        let ops = || evidence.ops().filter(|op| series(op) == index);
        let place = |op: Op<'_>| Some([snap(time.x(op.from_ns)), snap(y(exponent(&op)?))]);
        svg.dots(ops().filter_map(place).collect::<BTreeSet<_>>(), 2.6, colour);
        legend.push((colour, format!("{label} ({})", ops().count())));
    }

    svg.legend([LEFT, BOTTOM + 54.0], legend.into_iter().chain(time.legend()));
    svg.finish([WIDTH, BOTTOM + 68.0], "The latency of each operation over time, by outcome, with faults as bands")
}

/// The index of an operation's outcome in [`SERIES`].
fn series(op: &Op<'_>) -> usize {
    match op.outcome {
        Outcome::Ok(_) => 0,
        Outcome::Fail(_) => 1,
        Outcome::Info => 2,
    }
}

/// The common logarithm of the latency in milliseconds, from 0.1 ms on. `None` if the operation is still open.
fn exponent(op: &Op<'_>) -> Option<f64> {
    let milliseconds = (op.to_ns? - op.from_ns) as f64 / 1e6;
    Some(milliseconds.log10().max(-1.0))
}

fn tick_label(exponent: i32) -> String {
    match exponent {
        ..3 => format!("{} ms", 10_f64.powi(exponent)),
        _ => format!("{} s", 10_f64.powi(exponent - 3)),
    }
}
