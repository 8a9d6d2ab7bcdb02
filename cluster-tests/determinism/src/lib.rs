//! Replaces the system's clocks and randomness, so that a seed determines a simulation.
//!
//! The replacements affect every program that links this crate. So only simulations may use it.

pub mod clock;
pub mod entropy;
