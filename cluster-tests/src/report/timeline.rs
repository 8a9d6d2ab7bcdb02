//! Draws `timeline.svg`: the accepted writes and the faults of many runs over time.

use std::fmt::Write as _;

use super::summary::Summary;

/// The width of the picture in pixels.
const WIDTH: f64 = 1600.0;
/// The height of each run's row in pixels.
const ROW_HEIGHT: f64 = 90.0;

/// Draws a row for each run, with accepted writes per second above and faults as bars below.
pub(super) fn picture(summaries: &[Summary]) -> String {
    let max_seconds = summaries.iter().map(|run| run.writes.len()).max().unwrap_or(1).max(1);
    let max_writes = summaries.iter().flat_map(|run| &run.writes).copied().max().unwrap_or(1).max(1);
    let pixels_per_second = WIDTH / max_seconds as f64;
    let height = ROW_HEIGHT * summaries.len() as f64 + 10.0;

    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" font-family=\"sans-serif\" \
         font-size=\"9\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );

    for (row, run) in summaries.iter().enumerate() {
        let top = row as f64 * ROW_HEIGHT + 10.0;
        let baseline = top + 50.0;
        let colour = if run.valid { "#336699" } else { "#cc0000" };

        // Plot the accepted writes per second.
        let point = |(second, writes): (usize, &u32)| {
            format!(
                "{:.1},{:.1}",
                second as f64 * pixels_per_second,
                baseline - f64::from(*writes) / f64::from(max_writes) * 45.0
            )
        };
        let line: Vec<String> = run.writes.iter().enumerate().map(point).collect();
        let _ = writeln!(svg, "<polyline fill=\"none\" stroke=\"{colour}\" points=\"{}\"/>", line.join(" "));

        let verdict = if run.valid { String::new() } else { format!(": {}", run.failed_checkers.join(", ")) };
        let _ =
            writeln!(svg, "<text x=\"2\" y=\"{:.1}\" fill=\"{colour}\">seed {}{verdict}</text>", top + 6.0, run.seed);

        // Draw the faults in three lanes, so that those of a round do not cover each other.
        for (number, span) in run.faults.iter().enumerate() {
            let x = span.from * pixels_per_second;
            let y = baseline + 4.0 + (number % 3) as f64 * 10.0;
            let width = ((span.to - span.from) * pixels_per_second).max(1.0);
            let _ = writeln!(
                svg,
                "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"9\" fill=\"#eebb66\"/>\
                 <text x=\"{x:.1}\" y=\"{:.1}\">{}</text>",
                y + 8.0,
                span.kind
            );
        }
    }

    svg.push_str("</svg>\n");
    svg
}
