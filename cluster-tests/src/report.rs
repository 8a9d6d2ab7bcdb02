//! Turns judged runs into reports.
//!
//! [`html`] reports on one run. For a soak, each run is reduced to a [`Summary`]. From these, [`write()`] writes a page
//! and a picture, and [`count_lines`] gives the counts that a release requires.

mod anomaly;
pub mod html;
mod latency;
mod leader;
mod rules;
mod soak;
mod summary;
mod svg;
mod time_axis;
mod timeline;

pub use self::{
    soak::{count_lines, kinds, write},
    summary::Summary,
};
