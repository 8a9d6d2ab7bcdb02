//! Whole runs under faults, their checkers, and faults that last.

mod checkers;
mod lasting;
mod runs;
mod transport;
