//! Jobs: their specs, options, attempts, tasks and files.

pub mod array;
pub mod captured;
pub mod checkpoint;
pub mod files;
pub mod gang;
pub mod history;
pub mod interactive;
pub mod job;
pub mod mark;
pub mod options;
pub mod parts;
pub mod progress;
pub mod service;
pub mod spec;
pub mod start_time;
pub mod timeout;
