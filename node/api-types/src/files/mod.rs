//! Checks that a job's files are still available, and names the folders of outputs. The state machine does neither.

mod available;
mod folders;

pub(crate) use self::folders::folder_of_combination;
pub use self::{
    available::{
        check_available, check_inherited_outputs, check_retry, check_uploads, describe_lost_bundles, name_of_bundle,
    },
    folders::folder_of,
};
