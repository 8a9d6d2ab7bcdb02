//! `job run` and `job submit`, and the flags and job files that describe a job. `job schema` prints the files' schema.

pub(super) mod array;
pub mod file;
pub mod file_hint;
pub mod here;
pub mod options;
pub mod run;
pub(super) mod schema;
pub mod submit;
