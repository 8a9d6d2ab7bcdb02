//! Writes SVG. A picture carries all its styles, so it looks the same in a page and as a file.

use std::fmt::Write as _;

pub(super) const INK: &str = "#24292f";
pub(super) const FAINT_INK: &str = "#656d76";
pub(super) const GRID: &str = "#d8dee4";
/// An upper estimate of the mean width of a character, in pixels.
const CHARACTER_WIDTH: f64 = 6.8;

/// A picture while it is drawn. Later shapes cover earlier ones.
#[derive(Default)]
pub(super) struct Svg(String);

/// How a text is aligned with its position.
#[derive(Clone, Copy)]
pub(super) enum Anchor {
    Start,
    Middle,
    End,
    /// The text starts at the position, and rises to the right.
    Slanted,
    /// The text is centred on the position, and runs upwards.
    Upright,
}

impl Svg {
    pub(super) fn rect(&mut self, [left, right]: [f64; 2], [top, bottom]: [f64; 2], fill: &str) {
        let width = (right - left).max(1.0);
        let height = bottom - top;
        let _ =
            writeln!(self.0, r#"<path d="M{left:.1} {top:.1}h{width:.1}v{height:.1}h-{width:.1}z" fill="{fill}"/>"#);
    }

    pub(super) fn line(&mut self, [x1, y1]: [f64; 2], [x2, y2]: [f64; 2], colour: &str) {
        let _ = writeln!(self.0, r#"<path d="M{x1:.1} {y1:.1}L{x2:.1} {y2:.1}" stroke="{colour}"/>"#);
    }

    /// Draws dots as one path, which takes only a few bytes for each dot.
    pub(super) fn dots(&mut self, centres: impl IntoIterator<Item = [i32; 2]>, diameter: f64, colour: &str) {
        let path: String = centres.into_iter().map(|[x, y]| format!("M{x} {y}h0")).collect();
        let style = format!(r#"stroke="{colour}" stroke-width="{diameter}" stroke-linecap="round""#);
        let _ = writeln!(self.0, r#"<path d="{path}" {style}/>"#);
    }

    /// Draws a line of text, vertically centred on `y`.
    pub(super) fn text(&mut self, [x, y]: [f64; 2], anchor: Anchor, colour: &str, text: &str) {
        let placement = match anchor {
            Anchor::Start => String::new(),
            Anchor::Middle => r#" text-anchor="middle""#.to_owned(),
            Anchor::End => r#" text-anchor="end""#.to_owned(),
            Anchor::Slanted => format!(r#" transform="rotate(-35 {x:.1} {y:.1})""#),
            Anchor::Upright => format!(r#" text-anchor="middle" transform="rotate(-90 {x:.1} {y:.1})""#),
        };
        let text = escape(text);
        let _ = writeln!(self.0, r#"<text x="{x:.1}" y="{y:.1}" dy="4" fill="{colour}"{placement}>{text}</text>"#);
    }

    /// Draws a row of coloured squares, each with its label.
    pub(super) fn legend<'a>(&mut self, [mut x, y]: [f64; 2], entries: impl IntoIterator<Item = (&'a str, String)>) {
        for (colour, label) in entries {
            self.rect([x, x + 11.0], [y - 5.5, y + 5.5], colour);
            self.text([x + 16.0, y], Anchor::Start, INK, &label);
            x += text_width(&label) + 32.0;
        }
    }

    pub(super) fn finish(self, [width, height]: [f64; 2], title: &str) -> String {
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width:.0} {height:.0}\" role=\"img\" aria-label=\"{}\" \
             font-family=\"Helvetica, Arial, sans-serif\" font-size=\"12\">\n\
             <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{}</svg>\n",
            escape(title),
            self.0
        )
    }
}

pub(super) fn text_width(text: &str) -> f64 {
    text.chars().count() as f64 * CHARACTER_WIDTH
}

/// Escapes text and quoted attributes, for SVG and HTML.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
