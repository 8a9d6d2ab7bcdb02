//! Writes what nodes and agents log to standard error, with the simulated time and the machine.
//!
//! No disk of a simulation fails, so a node has no reason to log an error. Each one is a violation, and so is a panic.

use std::{fmt, io, panic};

use cluster_tests::{context::RunContext, history::now_ns};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::filter_fn,
    fmt::format::{DefaultFields, FormatFields as _, Writer},
    layer::{Context, SubscriberExt as _},
    util::SubscriberInitExt as _,
};

use crate::machine::{Machine, clock::UPTIME};

/// Installs the logger and the panic hook. `filter` has the syntax of `RUST_LOG`.
pub fn start(context: &RunContext, filter: &str) {
    let time: fn(&mut Writer<'_>) -> fmt::Result = |to| {
        let ms = now_ns() / 1_000_000 - UPTIME;
        write!(to, "{:3}.{:03} {:6}", ms / 1_000, ms % 1_000, machine())
    };
    let lines = tracing_subscriber::fmt::layer().with_timer(time).with_ansi(false).with_writer(io::stderr);
    let errors = Errors(context.clone()).with_filter(filter_fn(is_error).with_max_level_hint(Level::ERROR));
    tracing_subscriber::registry().with(lines.with_filter(EnvFilter::new(filter))).with(errors).init();

    let usual = panic::take_hook();
    let context = context.clone();
    panic::set_hook(Box::new(move |panic| {
        context.violation(format!("{} {panic}", machine()));
        usual(panic);
    }));
}

fn machine() -> String {
    Machine::current().map_or_default(|machine| machine.to_string())
}

fn is_error(about: &Metadata<'_>) -> bool {
    about.is_event() && *about.level() == Level::ERROR && about.target().starts_with("hodei")
}

struct Errors(RunContext);

impl<S: Subscriber> Layer<S> for Errors {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // Check the level again: the layer's filter lets an event through if evaluating its arguments creates a span.
        if !is_error(event.metadata()) {
            return;
        }
        let mut text = format!("{} logs an error: ", machine());
        let _ = DefaultFields::new().format_fields(Writer::new(&mut text), event);
        self.0.violation(text);
    }
}
