//! Commands that submit jobs, and change or cancel them.

pub(super) mod admission;
pub(super) mod arrays;
pub(super) mod files;
pub(super) mod holding;
pub(super) mod jobs;
pub(super) mod limits;
pub(super) mod marks;
pub(super) mod prepared_tasks;
pub(super) mod retries;
pub(super) mod submit;
pub(super) mod upcoming;
pub(super) mod updates;
