//! Rules for the files of jobs that the core leaves to nodes and clients.

mod available;
mod folders;

pub(crate) use self::folders::folder_of_combination;
pub use self::{
    available::{check_available, check_retry, check_taken_over, describe_gone, name_of_bundle},
    folders::folder_of,
};
