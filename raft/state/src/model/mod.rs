//! The values that the state stores, and the rules that need nothing but these values. This layer does not know the
//! state.

pub mod access;
pub mod agent;
pub mod array;
pub mod ca;
pub mod captured;
pub mod clock_step;
pub mod condition;
pub mod delivery;
pub mod dependencies;
pub mod events;
pub mod files;
pub mod fit;
pub mod flapping;
pub mod footprint;
pub mod gang;
pub mod ids;
pub mod interactive;
pub mod job;
pub mod key;
pub mod limit;
pub mod outcome;
pub mod pipeline;
pub mod provider;
pub mod registry;
pub mod retention;
pub mod schedule;
pub mod score;
pub mod secret;
pub mod secret_link;
pub mod secrets_key;
pub mod spec;
pub mod start_time;
pub mod team;
pub mod template;
pub mod usage;
