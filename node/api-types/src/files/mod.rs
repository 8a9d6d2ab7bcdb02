//! Rules for the files of jobs that the core leaves to nodes and clients.

mod available;
mod folders;

pub(crate) use self::folders::folder_of_combination;
pub use self::{
    available::{check_available, check_inherited_outputs, check_retry, describe_lost_bundles, name_of_bundle},
    folders::folder_of,
};
